"""The end of this Python process: its exit status, and moments later than `atexit` offers. Nothing here needs MPI."""

from __future__ import annotations

import atexit
import ctypes
import gc
import io
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from operator import methodcaller
from typing import Any, NoReturn

__all__ = ["after_exit_handlers", "after_finalizers", "exit_code", "exit_status", "flush_files", "note_exit_codes"]

exit_code: Any = None
"""What `sys.exit` was given last."""
_last_handlers: list[Callable[[], None]] = []
_last_calls: list[Callable[[], object]] = []


def note_exit_codes() -> None:
    """Note from now on what `sys.exit` is given: no hook sees an uncaught SystemExit."""
    global exit_code
    exit_code, sys.exit = None, _exit


def _exit(status: Any = None, /) -> NoReturn:
    global exit_code
    exit_code = status
    raise SystemExit(status)


def has_uncaught_error() -> bool:
    """Return whether an error has ended the program, whichever hook has printed it."""
    trace = getattr(sys, "last_traceback", None)
    # Prompts and test runners leave errors there too, which they have caught.
    return trace is not None and trace.tb_frame.f_back is None and not hasattr(sys, "ps1")


def exit_status() -> int:
    """Return the status with which the program, which has ended, leaves."""
    if has_uncaught_error():
        return 1
    return exit_code if isinstance(exit_code, int) else int(exit_code is not None)


class _LastHandler:
    """`atexit` drops its handlers when it has called all of them, also those that were registered before this one."""

    is_due = False

    def __call__(self) -> None:
        self.is_due = True

    def __del__(self) -> None:
        while self.is_due and _last_handlers:
            _last_handlers.pop()()


def after_exit_handlers(function: Callable[[], None]) -> None:
    """Call a function once after all handlers of `atexit`, while Python is still whole; the last one given first."""
    if not _last_handlers:
        atexit.register(_LastHandler())
    if function not in _last_handlers:
        _last_handlers.append(function)


def after_finalizers(function: Callable[[], object]) -> None:
    """Call a built-in function when Python has dropped its modules and their objects; the first one given first."""
    if not _last_calls:
        # Python keeps handlers of forks for longer than modules. A function written in Python would keep its module.
        call_all: Callable[[], object] = partial(list, map(methodcaller("__call__"), _last_calls))
        holder = type("Last", (), {"__call__": staticmethod(int), "__del__": staticmethod(call_all)})
        os.register_at_fork(before=holder())
    _last_calls.append(function)


def flush_files() -> None:
    """Write what open files have buffered, where the process may be ended before it has closed them."""
    everything = [sys.stdout, sys.stderr, *gc.get_objects()]
    kinds = {kind for kind in set(map(type, everything)) if issubclass(kind, io.IOBase)}
    for file in everything:
        if type(file) in kinds:
            with suppress(Exception):
                if file.writable():
                    file.flush()
    ctypes.CDLL(None).fflush(None)
