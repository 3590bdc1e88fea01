"""What carries the averages of an optimizer: MPI, NCCL or Gloo, by where the parameters of all ranks lie."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import NamedTuple

import torch

from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import staging, torch_group
from hvd_gossip.comm.transport.torch_group import BACKENDS, TorchGroup
from hvd_gossip.graphs import Schedule
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.utils import accelerator, spec_string
from hvd_gossip.utils.logs import get_logger
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["TRANSPORTS", "TransportChoice", "check_transport"]

logger = get_logger(__name__)

TRANSPORTS = ("auto", "mpi", *BACKENDS)
MAX_PEERS = 64
"""NCCL never closes a connection, so a schedule that keeps finding new peers for a rank has to stop at this many."""
SCANNED_ROUNDS = 1024


def check_transport(option: str, name: str, choices: tuple[str, ...] = TRANSPORTS) -> None:
    """Check the value of an option that may name a backend of torch.distributed.

    Raises:
        ValueError: it is unknown, or this process cannot use it.
    """
    spec_string.check_choice(option, name, choices)
    if name in BACKENDS and (reason := torch_group.missing_support(name)):
        raise ValueError(f"{option} {name} is not available because {reason}. Use {choices[0]} instead.")


class Place(NamedTuple):
    """Where the parameters of a rank lie.

    Attributes:
        devices: what tells their devices from others of the node.
        is_on_host: whether all are in main memory.
        is_on_gpu: whether all are on one GPU.
        lacks_nccl: why the rank cannot use it, or None.
        is_direct: whether its MPI shall be given their memory.
        host: the host that NCCL is told to assume instead of the real one, or None.
    """

    devices: tuple[str, ...]
    is_on_host: bool
    is_on_gpu: bool
    lacks_nccl: str | None
    is_direct: bool
    host: str | None = None


class TransportChoice:
    """Chooses on all ranks alike, and again when parameters have moved.

    Args:
        world: the ranks.
        requested: one of `TRANSPORTS`.
        obstacle: why only MPI can do it, or None.
        is_for_allreduce: whether only sums are carried, which Gloo takes from GPUs too.

    Attributes:
        group: carries the averages, or None for MPI.
        is_direct: whether MPI is given the memory of GPUs.
        name: of what is chosen.
        text: the same, with the way that parameters take, and the reason.
    """

    def __init__(
        self, world: World, requested: str = "mpi", obstacle: str | None = None, is_for_allreduce: bool = False
    ) -> None:
        self._world, self._requested, self._obstacle = world, requested, obstacle
        self._is_for_allreduce, self._option = (
            is_for_allreduce,
            "allreduce_backend" if is_for_allreduce else "transport",
        )
        self.group: TorchGroup | None = None
        self.is_direct, self.name, self.text = False, "mpi", "mpi"
        self._places: list[Place] = []

    def prefer_nccl(self) -> None:
        """Let an allreduce take NCCL from the next `follow` on, wherever "auto" would take it for gossip."""
        self._requested = "auto"

    def follow(self, buffers: Buffers, tells: bool = True) -> None:
        """Choose for these parameters, on all ranks together; rank 0 tells what a user would not expect.

        Raises:
            ValueError: on every rank, when the backend that was named cannot take them, or does not start.
        """
        world = self._world
        places = world.allgather(world.run_collectively(lambda: self._place(buffers)))
        if places == self._places:
            return
        if self.group:
            self.group.free()
        self.group, self._places = None, []
        is_on_host = all(place.is_on_host for place in places)
        backend = self._requested if self._requested != "auto" else "mpi" if is_on_host else "nccl"
        reason = None if backend == "mpi" else self._obstacle or self._start(backend, places, buffers)
        if reason and self._requested != "auto" and not self._obstacle:
            raise collective_error(f"{self._option} {backend} cannot be used: {reason}.")
        self._places, self.name = places, "mpi" if reason else backend
        self.text = self.name
        self.is_direct = self.name == "mpi" and not self._obstacle and all(place.is_direct for place in places)
        if self.name == "mpi" and not is_on_host:
            self.text += ", in the memory of GPUs" if self.is_direct else ", staged in main memory"
        self.text += f", since {reason}" if reason else ""
        if tells and world.rank == 0 and world.size > 1:
            self._tell(backend, reason)

    def _tell(self, backend: str, reason: str | None) -> None:
        """Say why a backend is not used, or that NCCL is used although it was not named."""
        if reason and self._is_for_allreduce:
            warn_user(f"The allreduce runs in main memory instead of on {backend}, since {reason}.", RuntimeWarning)
        elif reason:
            warn_user(f"Instead of {backend}, averages use {self.text}.", RuntimeWarning)
        elif self._requested == "auto" and self.group and self._is_for_allreduce:
            logger.info("the allreduce uses nccl, since Horovod cannot sum on the GPUs")
        elif self._requested == "auto" and self.group:
            logger.info(f"transport auto is {self.text}")

    def _place(self, buffers: Buffers) -> Place:
        """Return where this rank's parameters lie, and make one of their GPUs the current one before any message."""
        devices = list(dict.fromkeys(buffer.device for buffer in buffers))
        is_on_gpu = len(devices) == 1 and accelerator.has_streams(buffers[0])
        gpus = [device for device in devices if device.type == "cuda"]
        if gpus and accelerator.current_device() not in gpus:
            accelerator.use(gpus[0])
        # "auto" relies on nothing that it has not tried, unless the user vouches for it.
        may_be_direct = is_on_gpu and (self._requested == "mpi" or staging.VARIABLE in os.environ)
        return Place(
            tuple(map(accelerator.identify, devices)),
            not any(map(accelerator.is_on_device, buffers)),
            is_on_gpu,
            torch_group.missing_support("nccl") if is_on_gpu else None,
            may_be_direct and staging.cuda_aware(),
            torch_group.nccl_host(),
        )

    def _start(self, backend: str, places: list[Place], buffers: Buffers) -> str | None:
        """Start a backend, or return why not."""
        if reason := self._unfit_for_nccl(places) if backend == "nccl" else self._unfit_for_gloo(places):
            return reason
        try:
            if self._world.size > 1:
                self.group = TorchGroup(
                    self._world, backend, buffers[0] if backend == "nccl" else torch.empty(0, device="cpu")
                )
        except RuntimeError as error:
            if not getattr(error, "is_collective", False):
                raise
            hint = (
                "set NCCL_DEBUG=WARN for details"
                if backend == "nccl"
                else "set GLOO_SOCKET_IFNAME to select the network interface"
            )
            return f"{backend} did not start ({error}); {hint}"
        return None

    def _unfit_for_gloo(self, places: list[Place]) -> str | None:
        if self._is_for_allreduce or all(place.is_on_host for place in places):
            return None
        return "Gloo cannot send parameters that are on a GPU; use nccl or mpi"

    def _unfit_for_nccl(self, places: list[Place]) -> str | None:
        for rank, place in enumerate(places):
            if not place.is_on_gpu:
                return f"the parameters of rank {rank} are not all on one GPU; move the model there first"
            if place.lacks_nccl:
                return f"rank {rank} cannot use NCCL: {place.lacks_nccl}"
        located = zip(self._world.node_of, places, strict=True)
        return torch_group.find_shared_gpu((place.host or node, place.devices) for node, place in located)

    def pool(self, schedule: Schedule, replica: int) -> Callable[[int], int]:
        """Return whose graph each round takes, since a random schedule may have to begin again; all ranks call this.

        Args:
            schedule: round -> graph.
            replica: the row of this rank.
        """
        if self.group is None or schedule.period is not None or schedule.n <= MAX_PEERS + 1:
            return lambda round: round
        own = rounds_with_few_peers(schedule, replica)
        if (rounds := min(self._world.allgather(own))) == SCANNED_ROUNDS:
            return lambda round: round
        if self._world.rank == 0:
            warn_user(
                f"{self.name} repeats the first {rounds} rounds of graph {schedule.name!r}, so that no rank keeps "
                f"connecting once it has {MAX_PEERS} peers. Use transport mpi to get a new graph in every round."
            )
        return lambda round: round % rounds


def rounds_with_few_peers(schedule: Schedule, replica: int) -> int:
    """Return the first round that would add peers of a replica beyond the limit, or else `SCANNED_ROUNDS`.

    The first round cannot be avoided. Dense lattices do not count, because their blocks lie within each other.
    """
    peers: set[int] = set()
    for index in range(SCANNED_ROUNDS):
        topology = schedule(index, 0)
        if topology.lattice:
            continue
        row = topology.row(replica)
        known = len(peers)
        peers.update(row.sources.tolist(), row.destinations.tolist())
        if index and len(peers) > max(known, MAX_PEERS):
            return index
    return SCANNED_ROUNDS
