"""Lets the stall inspector see a rank that is blocked in a collective of torch.distributed.

Such a rank makes no calls of MPI, so the ranks that wait for its step could not tell it from a slow one. A thread
therefore looks at the main thread a few times per second, and speaks for it.

Asynchronous collectives, and all those of NCCL, return at once. The rank then blocks in a later call that needs the
result, and is taken to wait for its oldest unfinished collective. In any other call it is merely slow.
"""

from __future__ import annotations

import atexit
import threading
import time
from collections import Counter
from contextlib import suppress
from types import FrameType

import torch.distributed as dist

from hvd_gossip.comm.runtime import progress_thread, stall
from hvd_gossip.comm.runtime.progress_thread import StandIn
from hvd_gossip.comm.runtime.shutdown import RankEndsError, check_wait
from hvd_gossip.comm.runtime.stall import ReportedOperation, StallContext, StallReporter, Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.utils.torch_internals import (
    blocking_call,
    called_method,
    count_collectives,
    main_frame,
    unfinished_collectives,
)

__all__ = ["watch_blocking_calls"]

WAITING_METHODS = {"wait": 0.0, "item": 10.0, "tolist": 10.0, "cpu": 10.0}
"""Methods that wait for a collective, each with the least seconds in it. The later ones also wait for a busy GPU."""


def watch_blocking_calls(world: World) -> None:
    """Start the thread if the script uses torch.distributed, and the world has a stall inspector."""
    monitor = world.monitor
    if not (world.name and monitor.inspect and dist.is_available() and dist.is_initialized()):
        return
    if progress_thread.is_allowed() and not any(isinstance(other, GroupReporter) for other in monitor.reporters):
        world.register_cleanup(GroupReporter(world).stop)


class GroupReporter(StallReporter):
    """Counts the collectives of all process groups, and reports the one that the main thread is blocked in.

    Args:
        world: the ranks.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world.comm, "torch.distributed")
        self._monitor = world.monitor
        self._queued = Counter[str]()
        self._is_stopped = threading.Event()
        self._thread = StandIn(target=self._watch, name="hvd_gossip watch", daemon=True)
        self._thread.start()
        # The thread must not call MPI while that is finalized.
        atexit.register(self.stop)

    def begun(self) -> dict[str, int]:
        return {f"{self.name} {group}": count - self._queued[group] for group, count in count_collectives().items()}

    def stop(self) -> None:
        """End the thread. Calling it again does nothing."""
        atexit.unregister(self.stop)
        self._is_stopped.set()
        self._thread.join()

    def _watch(self) -> None:
        place = None
        since = 0.0
        has_reported = False
        with suppress(RankEndsError):
            while not self._is_stopped.wait(stall.INSPECT_INTERVAL):
                if (current := place_of(main_frame())) != place:
                    place = current
                    since = time.monotonic()
                    if has_reported:
                        # Gloo also counts sends and receives, so the counts may not show that the wait is over.
                        self._monitor.withdraw(self)
                    has_reported = False
                elif (waited := time.monotonic() - since) > stall.INSPECT_SECONDS:
                    has_reported |= self._report(waited)

    def _report(self, waited: float) -> bool:
        """Report the collective that the main thread is in, and return whether there is one."""
        frame = main_frame()
        calls = awaited_collectives(frame, waited) if frame else []
        if not calls or self._monitor.inspect is None:
            return False
        function, group = calls[0]
        # If the job ends, this rank has to learn of it too.
        check_wait(0.0)
        waiting = Waiting(None, f"in torch.distributed.{function}")
        operation = ReportedOperation(self, group, lambda: count_collectives()[group], lambda: waiting)
        # The rank may go on without the later collectives, so it must not wait for ranks that miss only these.
        self._queued.update(later for _, later in calls[1:] if later == group)
        self._monitor.inspect(StallContext(lambda rank: waiting.where, operation=operation), None, False)
        self._queued.clear()
        return True


def awaited_collectives(frame: FrameType, waited: float) -> list[tuple[str, str]]:
    """Return the collective and the group that a blocked frame waits for, followed by those that were begun later."""
    if call := blocking_call(frame):
        return [call]
    method = called_method(frame)
    return unfinished_collectives() if method in WAITING_METHODS and waited > WAITING_METHODS[method] else []


def place_of(frame: FrameType | None) -> tuple[int, int] | None:
    """Return what stays the same while a thread is blocked. It does not keep the frame's tensors alive."""
    return frame and (id(frame), frame.f_lasti)
