"""The centralized baseline as a mixer: its W is 11ᵀ/n."""

from __future__ import annotations

import importlib
from functools import partial

import torch
from torch import Tensor

from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.comm.transport.batches import finish, mean_by, mean_steps
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.horovod import HorovodMean, installation_problem
from hvd_gossip.comm.transport.torch_group import BACKENDS
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.traffic import Traffic

__all__ = ["ALLREDUCE_BACKENDS", "AllreduceMixer"]

ALLREDUCE_BACKENDS = ("horovod", "mpi", *BACKENDS)


def horovod_sums_on_gpus() -> bool:
    """Return whether Horovod is built with NCCL; other builds copy tensors of GPUs to main memory, or refuse them."""
    return not installation_problem(on_gpu=True) and bool(importlib.import_module("horovod.torch").nccl_built())


class AllreduceMixer(RankMixer):
    r"""`x <- 11^T/n x`: the exact mean over all ranks, whatever the round.

    Bytes and messages are those of a ring allreduce, the least that any allreduce can send: `2 (n - 1)/n` of the
    buffer and `2 (n - 1)` messages for each rank.

    Gossip between GPUs goes by NCCL, and a baseline that sums in main memory would make it look faster than it is. So
    with a `choice`, NCCL takes the place of a Horovod that cannot sum on the GPUs of the bound parameters.

    Args:
        world: the ranks.
        backend: "horovod", "mpi" for MPI's own allreduce, "nccl" or "gloo".
        compression: None, or torch.float16 for half-precision sums, which MPI does not have.
        choice: has the group of the last two backends by the time of `bind`, which then starts Horovod if needed.

    Attributes:
        horovod: takes Horovod's means, once that has been started.

    Raises:
        RuntimeError: Horovod cannot be used here.
    """

    def __init__(
        self,
        world: World,
        backend: str = "horovod",
        compression: torch.dtype | None = None,
        choice: TransportChoice | None = None,
    ) -> None:
        self.size = world.size
        self.traffic = Traffic()
        self._world = world
        self._backend = backend
        self.horovod: HorovodMean | None = None
        self._sums: allreduce.Sums | None = None
        self._choice, self._compression = choice or TransportChoice(world), compression
        if backend == "horovod" and choice is None:
            self._start_horovod()
        elif backend == "horovod" and not all(world.allgather(horovod_sums_on_gpus())):
            self._choice.prefer_nccl()

    def _start_horovod(self) -> None:
        start = partial(HorovodMean, self._world, self._compression)
        self.horovod = self._world.run_collectively(start, RuntimeError)

    def bind(self, parameters: FlatParameters) -> None:
        """Measure time on the device of the parameters, and start Horovod unless NCCL has taken its place."""
        self.traffic.time_on(parameters.buffers)
        if self.uses_horovod and self.horovod is None:
            self._start_horovod()
        if self.horovod:
            self.horovod.use(parameters.buffers)

    @property
    def uses_horovod(self) -> bool:
        """Whether Horovod carries the averages of the bound parameters."""
        return self._backend == "horovod" and self._choice.name != "nccl"

    def set_round(self, round: int, epoch: int) -> None:
        """Do nothing: every round is alike."""

    def mix(self, buffers: Buffers) -> None:
        """Replace buffers by their means over all ranks."""
        self._world.check_in_use()
        reduce = mean_by(self._choice.group, self._compression)
        if reduce is None and self.horovod:
            reduce = self.horovod.mean_
        allreduce.mean_buffers(self._world, buffers, self.traffic, reduce, self._compression)

    def prepare_buckets(self) -> None:
        """Prepare `mean_of_bucket`, on all ranks together."""
        if self._backend == "mpi" and self._sums is None:
            self._sums = allreduce.Sums(self._world, self._world.unique_name("buckets"), has_context=True)

    def mean_of_bucket(self, values: Tensor) -> None:
        """Replace a real vector by its mean, in any thread. This is for all backends but Horovod, which has its own."""
        if group := self._choice.group:
            finish(mean_steps(group, [values], [values], self._compression))
        else:
            assert self._sums is not None
            self._sums.mean_(values)
        self.count(values)

    def count(self, values: Tensor) -> None:
        """Add the allreduce of a real vector to the traffic."""
        self.traffic.count_allreduce(values, self.size, self._compression)

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Replace buffers by their means over all ranks."""
        self.mix(buffers)
