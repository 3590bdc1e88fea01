"""Lets child processes outlive a request to stop, because their rank needs them until it has saved its state.

Terminals and launchers signal a rank's whole process group, and schedulers all of its processes. A child that is not a
fork inherits no handlers, only blocked signals. So it starts with all `STOP_SIGNALS` blocked, and then calls
`ChildSignals.apply`. A fork server keeps them blocked, and ends after its last client.

SIGUSR1 stays blocked, also in the programs that a child starts. These get SIGTERM and SIGINT as usual.
"""

from __future__ import annotations

import inspect
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Collection
from functools import cache, partial
from multiprocessing.process import BaseProcess
from typing import Any

from hvd_gossip.utils.compiled import load_library
from hvd_gossip.utils.signals import handled_by_package

__all__ = ["ChildSignals", "shield_worker"]


class ChildSignals:
    """The signals that a child survives, chosen by the thread that is about to start it."""

    def __init__(self) -> None:
        self._handled = handled_by_package()
        # Frameworks such as Lightning save on this signal too.
        if callable(signal.getsignal(signal.SIGTERM)):
            self._handled.add(signal.SIGTERM)
        self._blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])

    def apply(self) -> None:
        """Unblock all other signals. The child calls this in its main thread."""
        process: Any = multiprocessing.current_process()
        if call := _loader_call(process):
            # SIGUSR1 may be meant for the script's own handler of SIGTERM.
            signal.pthread_sigmask(signal.SIG_SETMASK, {*self._blocked, *self._handled, signal.SIGUSR1})
            # The worker installs its own handler of SIGTERM before it calls this function.
            call.arguments["init_fn"] = partial(_initialize, self._handled, call.arguments["init_fn"])
            process._args = call.args
            return
        # Other children may have handlers of their own, and nothing else would end them after a second Ctrl-C.
        if signal.SIGINT in self._handled:
            signal.signal(signal.SIGINT, _ignore_once)
        blocked = self._blocked | (self._handled & {signal.SIGUSR1})
        # A daemon, such as the worker of a pool, is meant to end with its parent.
        if process.daemon and signal.SIGTERM in self._handled:
            signal.pthread_sigmask(signal.SIG_SETMASK, {*blocked, signal.SIGTERM})
            shield_worker([signal.SIGTERM])
        else:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _loader_call(process: Any) -> inspect.BoundArguments | None:
    """Return the arguments of a worker of PyTorch's data loader or of a copy, such as torchdata's, or else None."""
    target = getattr(process, "_target", None)
    if getattr(target, "__name__", None) != "_worker_loop":
        return None
    call = inspect.signature(process._target).bind_partial(*process._args)
    return call if "init_fn" in call.arguments else None


def _initialize(numbers: Collection[int], init_fn: Callable[[int], None] | None, worker: int) -> None:
    shield_worker(numbers)
    if init_fn is not None:
        init_fn(worker)


def _ignore_once(*_: object) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def shield_worker(numbers: Collection[int]) -> None:
    """Let this child take some blocked signals only from its parent, and end when the parent has ended."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    # Without the compiled filter, the signals have to stay blocked.
    if library := load_library("hvd_gossip.utils._sender_filter"):
        for number in set(numbers) - {signal.SIGUSR1}:
            library.accept_only_from(int(number), parent.pid)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    _follow(parent)


@cache
def _follow(parent: BaseProcess) -> None:
    """End this process when its parent has ended, or has sent SIGTERM while that is blocked."""
    awaited = signal.pthread_sigmask(signal.SIG_BLOCK, []) & {signal.SIGTERM}

    def follow() -> None:
        while parent.is_alive():
            received = signal.sigtimedwait(awaited, 1)
            if received and received.si_pid == parent.pid:
                break
        # PyTorch would report any other status as a failure.
        os._exit(0)

    threading.Thread(target=follow, daemon=True).start()
