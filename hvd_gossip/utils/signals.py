"""Signals that ask a job to stop, and the votes by which all its processes learn of one in the same step."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any

from hvd_gossip.utils.triton_signal import has_native_handler, keep_from_triton

__all__ = [
    "STOP_SIGNALS",
    "StopSignal",
    "VoteSchedule",
    "blocking",
    "handle_pending",
    "handled_by_package",
    "handling",
    "relay_stop_requests",
    "shielding_children",
]

STOP_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT)
"""What schedulers send before they end or preempt a job, and Ctrl-C."""
MAX_STEPS_PER_VOTE = 64

_replaced: list[tuple[Callable[..., None], dict[signal.Signals, Any]]] = []
"""Our handlers, each with those that it has replaced."""
_forking = threading.local()


class StopSignal:
    """A context in which `STOP_SIGNALS` are only noted, because a handler must not call MPI.

    A second Ctrl-C raises `KeyboardInterrupt`.

    Args:
        announce: Called from the handler with each new kind of signal.

    Attributes:
        received: The last signal, or None.
    """

    def __init__(self, announce: Callable[[int], None] = lambda number: None) -> None:
        self.received: int | None = None
        self._announce = announce
        self._handlers = ExitStack()

    def __enter__(self) -> StopSignal:
        # A shell starts jobs in the background with Ctrl-C ignored.
        is_ignored = signal.getsignal(signal.SIGINT) == signal.SIG_IGN
        numbers = [number for number in STOP_SIGNALS if number != signal.SIGINT or not is_ignored]
        self._handlers.enter_context(handling(numbers, self._note))
        keep_from_triton()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        return self

    def __exit__(self, *exception: object) -> None:
        self._handlers.close()

    def _note(self, number: int, frame: FrameType | None) -> None:
        if number != self.received:
            self.received = number
            self._announce(number)
        elif number == signal.SIGINT:
            raise KeyboardInterrupt


class VoteSchedule:
    """Chooses the steps after which processes vote: about once a second, and the same steps on all of them.

    Each vote includes the maximum of `milliseconds`, which all processes then pass to `restart`.
    """

    def __init__(self) -> None:
        self.restart(0)

    def count_step(self) -> bool:
        """Count a step, and return whether a vote follows it."""
        self._steps += 1
        return self._steps >= self._interval

    def milliseconds(self) -> int:
        """Return the mean duration of this process's steps since the last vote."""
        return max(1, round(1000 * (time.monotonic() - self._start) / max(1, self._steps)))

    def restart(self, slowest: int) -> None:
        """Schedule the next vote from the milliseconds per step of the slowest process, or 0 if they are unknown."""
        self._steps = 0
        self._start = time.monotonic()
        self._interval = min(MAX_STEPS_PER_VOTE, 1000 // slowest) if slowest else 1


@contextmanager
def handling(numbers: Iterable[signal.Signals], handler: Callable[..., None]) -> Iterator[None]:
    """Handle signals inside. A handler that the script installs meanwhile stays.

    A forked child gets the earlier handler for SIGTERM, with which `multiprocessing` ends it. It keeps ours for other
    signals, so that a scheduler's notice to all processes does not kill a data loader's workers.
    """
    earlier = {number: signal.signal(number, handler) or signal.SIG_DFL for number in numbers}
    _replaced.append((handler, earlier))
    try:
        yield
    finally:
        for number, previous in earlier.items():
            if signal.getsignal(number) is handler:
                signal.signal(number, previous)
        _replaced.remove((handler, earlier))


def handled_by_package() -> set[int | signal.Signals]:
    """Return the signals whose current handler was installed by `handling`."""
    return {number for handler, earlier in _replaced for number in earlier if signal.getsignal(number) is handler}


def relay_stop_requests() -> None:
    """Pass SIGUSR1 on to the script's handler of SIGTERM, or else of SIGINT, unless it has one for SIGUSR1.

    `hvd-gossip launch` and the job scripts send SIGUSR1 in place of these two, on which mpirun would kill the ranks.
    """
    # Python does not know of handlers that are written in C, such as those of `faulthandler.register`.
    if threading.current_thread() is threading.main_thread() and not has_native_handler():
        # Triton may have replaced a handler that Python still knows of.
        signal.signal(signal.SIGUSR1, signal.getsignal(signal.SIGUSR1) or _Relay())
    keep_from_triton()


class _Relay:
    """The handler of `relay_stop_requests`. It equals `SIG_DFL`, since libraries such as Lightning replace no other."""

    def __init__(self) -> None:
        self._pid = os.getpid()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        for meant in (signal.SIGTERM, signal.SIGINT):
            handler = signal.getsignal(meant)
            # A fork must not save in place of its rank.
            if callable(handler) and handler is not signal.default_int_handler and os.getpid() == self._pid:
                signal.raise_signal(meant)
                return
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    def __eq__(self, other: object) -> bool:
        return other is self or other is signal.SIG_DFL

    def __hash__(self) -> int:
        return hash(signal.SIG_DFL)


@contextmanager
def blocking(numbers: Iterable[int]) -> Iterator[None]:
    """Block signals in this thread, and so in the processes that it starts inside."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


@contextmanager
def shielding_children() -> Iterator[None]:
    """Keep SIGUSR1 from the processes that this thread starts inside. Call `handle_pending` to receive it here.

    Launchers signal a rank's whole process group, but the rank may need its subprocesses until it has saved. They
    inherit blocked signals, but no handlers.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])


def handle_pending() -> None:
    """Run the handler of a signal that `shielding_children` holds back."""
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _block() -> None:
    # Python discards a signal that a child receives before its fork handlers have run.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _restore() -> None:
    for handler, earlier in reversed(_replaced):
        if signal.SIGTERM in earlier and signal.getsignal(signal.SIGTERM) is handler:
            signal.signal(signal.SIGTERM, earlier[signal.SIGTERM])
    _unblock()


os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_restore)
