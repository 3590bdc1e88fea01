"""Lets the stall inspector see a rank that is blocked in a collective of torch.distributed.

Such a rank makes no calls of MPI, so the ranks that wait for its step could not tell it from a slow one. A thread
therefore looks at the main thread a few times per second, and speaks for it.

NCCL's collectives and asynchronous ones return at once, and the rank blocks later, for example in `item()`. From
outside, that looks like any slow call. It counts as a wait for the collective only if the rank has skipped a step.
"""

from __future__ import annotations

import atexit
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

import torch.distributed as dist

from hvd_gossip.comm.runtime import progress_thread, stall
from hvd_gossip.comm.runtime.progress_thread import StandIn
from hvd_gossip.comm.runtime.shutdown import RankEndsError, check_wait
from hvd_gossip.comm.runtime.stall import ReportedOperation, StallContext, StallReporter, Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.utils.torch_internals import blocking_call, count_collectives, main_frame, unfinished_collective

__all__ = ["watch_blocking_calls"]


def watch_blocking_calls(world: World, has_skipped_steps: Callable[[], bool]) -> None:
    """Start the thread if the script uses torch.distributed, and the world has a stall inspector."""
    monitor = world.monitor
    if not (world.name and monitor.inspect and dist.is_available() and dist.is_initialized()):
        return
    if progress_thread.is_allowed() and not any(isinstance(other, GroupReporter) for other in monitor.reporters):
        world.register_cleanup(GroupReporter(world, has_skipped_steps).stop)


class GroupReporter(StallReporter):
    """Counts the collectives of all process groups, and reports the one that the main thread is blocked in.

    Args:
        world: the ranks.
        has_skipped_steps: returns whether the script has left out a step on this rank.
    """

    def __init__(self, world: World, has_skipped_steps: Callable[[], bool]) -> None:
        super().__init__(world.comm, "torch.distributed")
        self._monitor = world.monitor
        self._has_skipped_steps = has_skipped_steps
        self._is_stopped = threading.Event()
        self._thread = StandIn(target=self._watch, name="hvd_gossip watch", daemon=True)
        self._thread.start()
        # The thread must not call MPI while that is finalized.
        atexit.register(self.stop)

    def begun(self) -> dict[str, int]:
        return {f"{self.name} {group}": count for group, count in count_collectives().items()}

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
                elif time.monotonic() > since + stall.INSPECT_SECONDS:
                    has_reported |= self._report()

    def _report(self) -> bool:
        """Report the collective that the main thread is in, and return whether there is one."""
        call = self._find_call()
        if not call or self._monitor.inspect is None:
            return False
        function, group = call
        # If the job ends, this rank has to learn of it too.
        check_wait(0.0)
        waiting = Waiting(None, f"in torch.distributed.{function}")
        operation = ReportedOperation(self, group, lambda: count_collectives()[group], lambda: waiting)
        self._monitor.inspect(StallContext(lambda rank: waiting.where, operation=operation), None, False)
        return True

    def _find_call(self) -> tuple[str, str] | None:
        frame = main_frame()
        # The waits of this package report themselves.
        if frame is None or frame.f_globals.get("__name__", "").startswith("hvd_gossip."):
            return None
        if call := blocking_call(frame):
            return call
        return unfinished_collective() if self._has_skipped_steps() else None


def place_of(frame: FrameType | None) -> tuple[int, int] | None:
    """Return what stays the same while a thread is blocked. It does not keep the frame's tensors alive."""
    return frame and (id(frame), frame.f_lasti)
