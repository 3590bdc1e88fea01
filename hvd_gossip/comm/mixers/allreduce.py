"""The centralized baseline as a mixer: its W is 11ᵀ/n."""

from __future__ import annotations

import torch

from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.comm.transport.batches import mean_by
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.horovod import HorovodMean
from hvd_gossip.comm.transport.torch_group import BACKENDS
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils import spec_string

__all__ = ["ALLREDUCE_BACKENDS", "AllreduceMixer"]

ALLREDUCE_BACKENDS = ("horovod", "mpi", *BACKENDS)


class AllreduceMixer(RankMixer):
    r"""`x <- 11^T/n x`: the exact mean over all ranks, whatever the round.

    Bytes and messages are those of a ring allreduce, the least that any allreduce can send: `2 (n - 1)/n` of the
    buffer and `2 (n - 1)` messages for each rank.

    Args:
        world: the ranks.
        backend: "horovod", "mpi" for MPI's own allreduce, "nccl" or "gloo".
        compression: None, or torch.float16 for half-precision sums, which MPI does not have.
        choice: has the group of the last two backends by the time of a `mix`.

    Raises:
        ValueError: unknown backend, or a compression that it does not have.
        RuntimeError: Horovod cannot be used here.
    """

    def __init__(
        self,
        world: World,
        backend: str = "horovod",
        compression: torch.dtype | None = None,
        choice: TransportChoice | None = None,
    ) -> None:
        spec_string.check_choice("allreduce_backend", backend, ALLREDUCE_BACKENDS)
        if backend == "mpi" and compression is not None:
            raise ValueError(
                f"got compression = {compression} with allreduce_backend='mpi': MPI sums no 16-bit floats; use "
                "'horovod', 'nccl' or 'gloo'"
            )
        self.size, self.traffic, self._world, self._reduce = world.size, Traffic(), world, None
        if backend in BACKENDS and choice is None:
            raise ValueError(f"got allreduce_backend = {backend!r} without the choice that starts it")
        self._choice, self._compression = choice or TransportChoice(world), compression
        if backend == "horovod":
            self._reduce = world.run_collectively(lambda: HorovodMean(world, compression), RuntimeError).mean_

    def set_round(self, round: int, epoch: int) -> None:
        """Do nothing: every round is alike."""

    def mix(self, buffers: Buffers) -> None:
        """Replace buffers by their means over all ranks."""
        self._world.check_in_use()
        allreduce.mean_buffers(
            self._world, buffers, self.traffic, self._reduce or mean_by(self._choice.group, self._compression)
        )

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Replace buffers by their means over all ranks."""
        self.mix(buffers)
