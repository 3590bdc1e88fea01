"""Takes SIGUSR1 back from Triton.

When Triton first compiles a kernel, its copy of LLVM installs a handler that discards this signal, and Python does not
notice. Any code may compile, in any thread and at any time, so a thread watches for that.
"""

from __future__ import annotations

import ctypes
import importlib.util
import os
import signal
import threading
from functools import cache

__all__ = ["has_native_handler", "keep_from_triton"]

SIGACTION_WORDS = 32
"""More than any C library needs for a `struct sigaction`, whose first member is the handler."""
LOOK_SECONDS = 0.1

type Action = ctypes.Array[ctypes.c_void_p]

_libc = ctypes.PyDLL(None)


def _current_action() -> Action:
    action = (ctypes.c_void_p * SIGACTION_WORDS)()
    _libc.sigaction(signal.SIGUSR1, None, action)
    return action


def _is_tritons(action: Action) -> bool:
    # The first of the four members of a `Dl_info` is the file that holds an address.
    info = (ctypes.c_char_p * 4)()
    return bool(_libc.dladdr(ctypes.c_void_p(action[0]), info)) and b"libtriton" in (info[0] or b"")


def has_native_handler() -> bool:
    """Return whether SIGUSR1 has a handler other than Triton's, even one that Python does not know of."""
    action = _current_action()
    return action[0] is not None and not _is_tritons(action)


def keep_from_triton() -> None:
    """Restore the handler of SIGUSR1 once Triton has replaced it, whoever has installed it."""
    # A fork does not inherit the thread.
    _start_watch(os.getpid())


@cache
def _start_watch(pid: int) -> None:
    if importlib.util.find_spec("triton"):
        threading.Thread(target=_watch, args=[_current_action()], name="hvd_gossip signal", daemon=True).start()


def _watch(kept: Action) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    never = threading.Event()
    while not never.wait(LOOK_SECONDS):
        action = _current_action()
        if action[0] == kept[0]:
            continue
        if _is_tritons(action):
            # LLVM installs its handler only once.
            _libc.sigaction(signal.SIGUSR1, kept, None)
            return
        kept = action
