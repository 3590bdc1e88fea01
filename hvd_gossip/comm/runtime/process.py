"""The end of this Python process: exit status, traceback, a time limit, and moments later than `atexit` offers."""

from __future__ import annotations

import atexit
import ctypes
import faulthandler
import gc
import io
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import takewhile
from operator import methodcaller
from pathlib import Path
from traceback import FrameSummary, StackSummary, TracebackException
from types import TracebackType
from typing import Any, NoReturn

__all__ = [
    "after_exit_handlers",
    "after_finalizers",
    "clear_time_limit",
    "exit_code",
    "exit_status",
    "flush_files",
    "format_error",
    "note_exit_codes",
    "set_time_limit",
]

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
    """Call a function when Python has dropped its modules and their objects; the first one given first.

    The function must be built in or have no globals, which it would keep from their finalizers.
    """
    if not _last_calls:
        # Python keeps handlers of forks for longer than modules. A function written in Python would keep its module.
        call_all: Callable[[], object] = partial(list, map(methodcaller("__call__"), _last_calls))
        holder = type("Last", (), {"__call__": staticmethod(int), "__del__": staticmethod(call_all)})
        os.register_at_fork(before=holder())
    _last_calls.append(function)


def flush_files(skips_pipes: bool = False) -> None:
    """Write what open files have buffered, where the process may be ended before it has closed them.

    Args:
        skips_pipes: whether to leave out what could block. That includes all streams of the C library.
    """
    everything = [sys.stdout, sys.stderr, *gc.get_objects()]
    kinds = {kind for kind in set(map(type, everything)) if issubclass(kind, io.IOBase)}
    for file in everything:
        if type(file) in kinds:
            with suppress(Exception):
                if file.writable() and (not skips_pipes or file.seekable()):
                    file.flush()
    if not skips_pipes:
        ctypes.CDLL(None).fflush(None)


def set_time_limit(seconds: float) -> None:
    """End this process with status 1, and show where it was, unless the limit is cleared in time.

    MPI holds Python's lock in calls that wait without end for a dead rank: no thread or signal handler could end them.
    """
    faulthandler.dump_traceback_later(seconds, exit=True)


def clear_time_limit() -> None:
    """Let this process go on without a limit."""
    faulthandler.cancel_dump_traceback_later()


PACKAGE = f"{Path(__file__).parents[2]}{os.sep}"


def format_error(kind: type[BaseException], error: BaseException | None, trace: TracebackType | None) -> str:
    """Return the traceback of an error.

    A mistake that all ranks have found together is the user's. Its message says everything, so that of its traceback
    only the user's own lines are left.
    """
    text = TracebackException(kind, error, trace)  # type: ignore[arg-type]
    if not getattr(error, "is_collective", False):
        return "".join(text.format())
    if own := list(takewhile(is_foreign, text.stack)):
        text.stack = StackSummary.from_list(own)
    text.__context__, cause = None, text.__cause__
    # The mistake may be in something of the user's that this package has called, such as an algorithm.
    called = list(filter(is_foreign, cause.stack)) if cause else []
    if cause and called:
        cause.stack = StackSummary.from_list(called)
    else:
        text.__cause__ = None
    return "".join(text.format())


def is_foreign(frame: FrameSummary) -> bool:
    """Return whether a line of a traceback is not one of this package."""
    return not frame.filename.startswith(PACKAGE)
