"""Maxima of short vectors over all ranks, which travel while the ranks compute, by MPI or by torch.distributed."""

from __future__ import annotations

import secrets
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from hvd_gossip.comm.runtime import mpi as MPI, stall, world as worlds
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import retire, start_allreduce
from hvd_gossip.comm.runtime.deadlocks import UNSERVED
from hvd_gossip.comm.runtime.progress_thread import check_allowed, is_main_thread
from hvd_gossip.comm.transport.script_group import Caller, ScriptGroup
from hvd_gossip.comm.transport.torch_group import connect_gloo
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.logs import get_logger
from hvd_gossip.utils.timer import Blocked
from hvd_gossip.utils.torch_internals import store_and_timeout

__all__ = ["GroupMaxima", "JobMaxima", "Maxima", "PendingMaxima", "WorldMaxima", "maxima_of_job"]

logger = get_logger(__name__)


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


class WorldJobMaxima(WorldMaxima):
    """The ranks of `hvd.init`, for calls that may come from a thread beside the script's own collectives."""

    def __init__(self, world: worlds.World, purpose: str, advice: str) -> None:
        with stall.advising(advice):
            # A rank that comes alone gets a stall report here, and none while it duplicates the communicator.
            world.barrier(purpose, kind="connection")
        super().__init__(world, purpose)
        self._advice = advice
        # Ranks may have started different numbers of maxima when they gather, so that needs another communicator.
        self._gathering = CollectiveChecks(world.duplicate())
        weakref.finalize(self, retire, self._gathering.comm).atexit = False

    def allgather(self, value: Any) -> list[Any]:
        if problem := check_allowed(not is_main_thread(), "The script fetches batches"):
            raise RuntimeError(problem)
        with stall.advising(self._advice), Blocked():
            if not is_main_thread():
                return self._gathering.allgather(value)
            # The other ranks may be gathering something else.
            self.world.barrier(self._purpose, kind=self._purpose)
            return super().allgather(value)

    def start(self, values: np.ndarray) -> PendingMaxima:
        pending = super().start(values)
        return pending._replace(wait=stall.advising(self._advice)(pending.wait))


class GroupJobMaxima:
    """The ranks of the default process group. Other threads than the main one get private groups of Gloo."""

    world = None

    def __init__(self, purpose: str, advice: str) -> None:
        self._purpose = purpose
        self._advice = advice
        device = torch.device("cpu") if "cpu:" in dist.get_backend_config(None) else accelerator.current_device()
        self.rank = dist.get_rank()
        with self._reporting_stall():
            self._group = ScriptGroup(None, device, Caller(purpose, advice))
            # The store may have outlived an earlier start of the job.
            self._name = self._group.allgather(secrets.token_hex(8))[0]
        self.size = self._group.size
        self._private: dict[str, Any] = {}

    @contextmanager
    def _reporting_stall(self) -> Iterator[None]:
        seconds = min(stall.STALL_CHECK_TIME_SECONDS, threading.TIMEOUT_MAX)
        text = f"rank {self.rank} has waited {seconds:.0f} s for the others to {self._purpose}.{self._advice}"
        alarm = threading.Timer(seconds, logger.warning, [text])
        alarm.start()
        try:
            with Blocked():
                yield
        except RuntimeError as error:
            raise RuntimeError(f"Not all ranks have come to {self._purpose}.{self._advice} ({error})") from error
        finally:
            alarm.cancel()

    def _private_group(self, use: str) -> Any:
        """Return the private group for a kind of call, or None while only the main thread has called."""
        if not self._private and not is_main_thread():
            store, timeout = store_and_timeout(dist.group.WORLD, self._group.device)
            for name in ("gather", "maxima"):
                place = (dist.PrefixStore(self._name + name, store), self.rank, self.size)
                self._private[name] = connect_gloo(*place, torch.device("cpu"), timeout, self._group.spans_nodes)
        return self._private.get(use)

    def allgather(self, value: Any) -> list[Any]:
        """Return the values of all ranks."""
        caller = Caller(self._purpose, self._advice, self._name)
        with self._reporting_stall(), accelerator.using(self._group.device):
            return caller.allgather(value, self._private_group("gather"))

    def start(self, values: np.ndarray) -> PendingMaxima:
        """Start to take the maxima of a vector."""
        group = self._private_group("maxima")
        if group is None:
            return GroupMaxima(self._group).start(values)
        work = dist.all_reduce(torch.from_numpy(values), dist.ReduceOp.MAX, group, async_op=True)

        def wait() -> np.ndarray:
            work.wait()
            return values

        return PendingMaxima(work.is_completed, wait)


JobMaxima = WorldJobMaxima | GroupJobMaxima


def maxima_of_job(purpose: str, advice: str) -> JobMaxima | None:
    """Connect the ranks of `hvd.init`, or else those of the default process group. Return None without either.

    Args:
        purpose: What a missing rank should do.
        advice: The sentences that end a report about a missing rank.
    """
    has_group = dist.is_available() and dist.is_initialized()
    if worlds.started() and not (has_group and worlds.current().size == 1):
        return WorldJobMaxima(worlds.current(), purpose, advice)
    return GroupJobMaxima(purpose, advice) if has_group else None
