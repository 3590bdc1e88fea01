"""One thread beside the main one, in which exchanges go on while the main thread computes."""

from __future__ import annotations

import queue
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.utils.timer import Blocked

__all__ = [
    "NOT_ALLOWED",
    "BufferProgress",
    "ProgressThread",
    "StandIn",
    "are_others_resting",
    "check_allowed",
    "delegated",
    "end_all",
    "is_allowed",
    "is_at_rest",
    "is_main_thread",
    "note_caller",
    "result_of",
    "standing_in",
]

_threads: WeakSet[ProgressThread] = WeakSet()
_delegations = 0
_main = threading.main_thread().ident
_speaker = _main
"""The main thread, or the thread of autograd for which it waits."""
_has_other_callers = False


class StandIn(threading.Thread):
    """A thread that speaks for the main thread while that is blocked in another library."""


NOT_ALLOWED = "MPI was started without MPI_THREAD_MULTIPLE"


def is_main_thread() -> bool:
    """Return whether the caller runs in the main thread."""
    return threading.current_thread() is threading.main_thread()


def is_in_foreign_thread() -> bool:
    """Return whether the caller runs in a thread that Python has not started."""
    return threading.current_thread().name.startswith("Dummy-")


def is_allowed() -> bool:
    """Return whether MPI may be called from a second thread."""
    return bool(MPI.Query_thread() >= MPI.THREAD_MULTIPLE)


def check_allowed(needed: bool, what: str = "algorithm 'adpsgd' answers other nodes") -> str | None:
    """Return what is wrong where something needs a second thread that MPI does not allow."""
    if not needed or is_allowed():
        return None
    return (
        f"{what} in a second thread, but MPI was initialized without MPI_THREAD_MULTIPLE. Import hvd_gossip before "
        "anything else initializes MPI, or use an MPI that supports this thread level (`hvd-gossip doctor` shows it)."
    )


@contextmanager
def standing_in(is_for_main: bool) -> Iterator[None]:
    """Let the calling thread speak for the main thread. Autograd ends a pass on a GPU in a thread of its own."""
    global _speaker
    before = _speaker
    if is_for_main and is_in_foreign_thread():
        _speaker = threading.get_ident()
    try:
        yield
    finally:
        _speaker = before


def _speaks_for_main() -> bool:
    return is_main_thread() or threading.get_ident() == _speaker


@contextmanager
def delegated() -> Iterator[None]:
    """Let the waits of a second thread be those of the main thread, which waits for it inside."""
    global _delegations
    is_main = _speaks_for_main()
    _delegations += is_main
    try:
        with Blocked():
            yield
    finally:
        _delegations -= is_main


def result_of(task: Any) -> Any:
    """Return the result of what a second thread does, once it is there; `task` has a method `result`."""
    with delegated():
        return task.result()


def note_caller() -> None:
    """Remember whether the user's own threads do operations with other ranks, beside the main one."""
    global _has_other_callers
    MPI.check_not_forked()
    if threading.get_ident() not in (_main, _speaker):
        _has_other_callers = True


def is_at_rest() -> bool:
    """Return whether this process does nothing with other ranks until the calling thread goes on."""
    speaks_for_main = _speaks_for_main() or isinstance(threading.current_thread(), StandIn) or _delegations
    if _has_other_callers or not speaks_for_main:
        return False
    return are_others_resting()


def are_others_resting() -> bool:
    """Return whether no thread but the calling one does anything now."""
    current = threading.current_thread()
    return all(thread.is_resting or thread.runs_in(current) for thread in list(_threads))


def end_all(seconds: float) -> None:
    """End all threads after their tasks, within a time: one that Python ends inside PyTorch aborts the process."""
    deadline = time.monotonic() + seconds
    for thread in list(_threads):
        thread.free(max(0.0, deadline - time.monotonic()))


class BufferProgress:
    """How many values of each buffer a background task has written.

    Example:
        >>> progress = BufferProgress()
        >>> progress.run(lambda: progress.report(0, 7))
        >>> progress.wait(0, 7), progress.wait(0, 8)
        (True, False)
    """

    def __init__(self) -> None:
        self._written: Counter[int] = Counter()
        self._ended = False
        self._changed = threading.Condition()

    def run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return `function(*arguments)`; when it ends, by an error too, nobody waits any longer."""
        try:
            return function(*arguments)
        finally:
            self._ended = True
            self.report(0, 0)

    def report(self, buffer: int, length: int) -> None:
        """Record that the first `length` values of a buffer are written."""
        with self._changed:
            self._written[buffer] = max(self._written[buffer], length)
            self._changed.notify_all()

    def wait(self, buffer: int, length: int) -> bool:
        """Wait until so many values are written; return False if the task ended without them."""
        with self._changed:
            self._changed.wait_for(lambda: self._ended or self._written[buffer] >= length)
            return self._written[buffer] >= length


class ProgressThread:
    """Runs what it is given, one after the other; the thread starts with the first task and ends with `free`.

    It is a daemon: a rank that leaves early is not kept by an exchange that its neighbors never begin.

    Attributes:
        is_blocked: whether its task waits for another thread of this process.

    Example:
        >>> thread = ProgressThread()
        >>> thread.submit(max, 1, 2).result()
        2
        >>> thread.free()
    """

    def __init__(self) -> None:
        self._tasks: queue.SimpleQueue[tuple[Future, Callable[..., Any], tuple] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._last: Future | None = None
        self.is_blocked = False
        _threads.add(self)

    def submit(self, function: Callable[..., Any], *arguments: Any) -> Future:
        """Return a future of `function(*arguments)`."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="hvd_gossip exchange", daemon=True)
            self._thread.start()
        future: Future = Future()
        self._tasks.put((future, function, arguments))
        self._last = future
        return future

    @property
    def is_idle(self) -> bool:
        """Whether everything that was submitted is done."""
        return self._last is None or self._last.done()

    @property
    def is_resting(self) -> bool:
        """Whether it does nothing now, nor will before another thread goes on."""
        return self.is_blocked or self.is_idle

    def runs_in(self, thread: threading.Thread) -> bool:
        """Return whether its tasks run in this thread."""
        return self._thread is thread

    def _work(self) -> None:
        while (task := self._tasks.get()) is not None:
            future, function, arguments = task
            try:
                future.set_result(function(*arguments))
            except BaseException as error:
                future.set_exception(error)
            # The thread would keep the last task's tensors until the next one.
            del task, future, function, arguments

    def free(self, seconds: float | None = None) -> None:
        """Wait for what is under way, at most so long, and end the thread; calling it again does nothing."""
        if self._thread is not None:
            self._tasks.put(None)
            self._thread.join(seconds)
            self._thread = None
