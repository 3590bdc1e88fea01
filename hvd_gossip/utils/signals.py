"""Signal handlers that do not keep forked children from being terminated."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

__all__ = ["handling"]

_replaced: list[tuple[Callable[..., None], Any]] = []
"""Our handlers for SIGTERM, each with the one that it has replaced."""
_forking = threading.local()


@contextmanager
def handling(numbers: Iterable[signal.Signals], handler: Callable[..., None]) -> Iterator[None]:
    """Handle signals inside. A handler that the script installs meanwhile stays.

    A forked child gets the earlier handler for SIGTERM, with which `multiprocessing` ends it. It keeps ours for other
    signals, so that a scheduler's notice to all processes does not kill a data loader's workers.
    """
    earlier = {number: signal.signal(number, handler) or signal.SIG_DFL for number in numbers}
    if signal.SIGTERM in earlier:
        _replaced.append((handler, earlier[signal.SIGTERM]))
    try:
        yield
    finally:
        for number, previous in earlier.items():
            if signal.getsignal(number) is handler:
                signal.signal(number, previous)
        if signal.SIGTERM in earlier:
            _replaced.pop()


def _block() -> None:
    # Python discards a signal that a child receives before its fork handlers have run.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _restore() -> None:
    for handler, previous in reversed(_replaced):
        if signal.getsignal(signal.SIGTERM) is handler:
            signal.signal(signal.SIGTERM, previous)
    _unblock()


os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_restore)
