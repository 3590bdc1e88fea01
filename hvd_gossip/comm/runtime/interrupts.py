"""Ctrl-C in an exchange that other ranks could not leave if this rank did."""

from __future__ import annotations

import signal
import time
from types import FrameType
from typing import Any

from hvd_gossip.comm.runtime.progress_thread import is_main_thread

__all__ = ["DeferredInterrupt"]

GRACE_SECONDS = 1.0
"""Ranks that are known to be waiting answer within this time, unless they have been interrupted themselves."""


class DeferredInterrupt:
    """A context at whose end the handler of SIGINT is called, instead of inside. A second SIGINT is not deferred."""

    def __init__(self) -> None:
        self._handler: Any = None
        self._start = time.monotonic()
        self._has_arrived = False

    def __enter__(self) -> DeferredInterrupt:
        # Only the main thread has handlers, and only one that is written in Python can raise an exception.
        if is_main_thread() and callable(signal.getsignal(signal.SIGINT)):
            self._handler = signal.signal(signal.SIGINT, self._defer)
        return self

    def _defer(self, number: int, frame: FrameType | None) -> None:
        if self._has_arrived:
            self._deliver()
        else:
            self._has_arrived = True

    def _deliver(self) -> None:
        self._has_arrived = False
        self._handler(signal.SIGINT, None)

    def raise_if_overdue(self) -> bool:
        """Deliver a signal once the context has lasted `GRACE_SECONDS`; return False, so that a wait goes on."""
        if self._has_arrived and time.monotonic() - self._start > GRACE_SECONDS:
            self._deliver()
        return False

    def __exit__(self, *exception: object) -> None:
        if self._handler is not None:
            signal.signal(signal.SIGINT, self._handler)
        if self._has_arrived:
            self._deliver()
