"""Maxima of short vectors over all ranks, which travel while the ranks compute, by MPI or by torch.distributed."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from hvd_gossip.comm.runtime import mpi as MPI, world as worlds
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import retire, start_allreduce
from hvd_gossip.comm.runtime.deadlocks import UNSERVED
from hvd_gossip.comm.transport.script_group import ScriptGroup
from hvd_gossip.utils import accelerator

__all__ = ["GroupMaxima", "Maxima", "PendingMaxima", "WorldMaxima", "maxima_of_job"]


class PendingMaxima(NamedTuple):
    """Maxima on their way. Nobody has to ask for them."""

    is_done: Callable[[], bool]
    wait: Callable[[], np.ndarray]


class WorldMaxima:
    """Takes maxima on a communicator of its own. All ranks create it together.

    Args:
        world: the ranks.
        purpose: what a missing rank should do, for the stall report. Without one, no rank may wait.
    """

    def __init__(self, world: worlds.World, purpose: str = "") -> None:
        self.world = world
        self.rank = world.rank
        self.size = world.size
        self._purpose = purpose
        name = world.unique_name(UNSERVED) if world.name and purpose else None
        self._ranks = CollectiveChecks(world.duplicate(), name)
        self._has_failed = False
        weakref.finalize(self, retire, self._ranks.comm).atexit = False

    def allgather(self, value: Any) -> list[Any]:
        """Return the values of all ranks."""
        if self._purpose:
            # The other ranks may be gathering something else.
            self.world.barrier(self._purpose, kind=self._purpose)
        return self.world.allgather(value)

    def start(self, values: np.ndarray) -> PendingMaxima:
        """Start to replace a vector by its maxima. They never arrive if a rank has died."""
        self.world.check_in_use()
        request = self._unless_failed(lambda: start_allreduce(self._ranks.comm, values, MPI.MAX))

        def wait() -> np.ndarray:
            if self._purpose:
                self._ranks.wait(request.Test, self._purpose)
            return values

        return PendingMaxima(lambda: bool(self._unless_failed(lambda: request.Test())), wait)

    def _unless_failed(self, call: Callable[[], Any]) -> Any:
        try:
            return None if self._has_failed or self.world.is_freed else call()
        except MPI.Exception:
            if not self.world.may_lose_ranks:
                raise
            self._has_failed = True
            return None


class GroupMaxima:
    """Takes maxima in a process group of the script. All ranks start them at the same place among its collectives."""

    world = None

    def __init__(self, group: ScriptGroup) -> None:
        self._group = group
        self.rank = group.rank
        self.size = group.size
        self.allgather = group.allgather

    def start(self, values: np.ndarray) -> PendingMaxima:
        """Start to take the maxima of a vector."""
        tensor = torch.from_numpy(values)
        if self._group.blocks_host:
            future = self._group.start_allreduce(tensor, dist.ReduceOp.MAX)
            return PendingMaxima(future.done, lambda: future.wait().numpy())
        tensor = accelerator.to_device(tensor, self._group.device)
        # Only the stream waits here.
        copy = accelerator.HostCopy(self._group.start_allreduce(tensor, dist.ReduceOp.MAX).wait())
        return PendingMaxima(copy.has_arrived, lambda: copy.values().numpy())


Maxima = WorldMaxima | GroupMaxima


def maxima_of_job(purpose: str) -> Maxima | None:
    """Connect the ranks of `hvd.init`, or else those of the default process group. Return None without either."""
    has_group = dist.is_available() and dist.is_initialized()
    if worlds.started() and not (has_group and worlds.current().size == 1):
        # A rank that comes alone gets a stall report here, and none while it duplicates the communicator.
        worlds.current().barrier(purpose, kind="connection")
        return WorldMaxima(worlds.current(), purpose)
    if not has_group:
        return None
    device = torch.device("cpu") if "cpu:" in dist.get_backend_config(None) else accelerator.current_device()
    return GroupMaxima(ScriptGroup(None, device))
