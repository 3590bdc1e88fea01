"""Lets child processes outlive a request to stop, because their rank needs them until it has saved its state.

Terminals and launchers signal a rank's whole process group, and schedulers all of its processes. A child that is not a
fork inherits no handlers, only blocked signals. So it starts with all `STOP_SIGNALS` blocked, and then calls
`ChildSignals.apply`. A fork server keeps them blocked, and ends after its last client.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
from multiprocessing.process import BaseProcess

from hvd_gossip.utils.signals import handled_by_package

__all__ = ["ChildSignals", "follow_parent"]


class ChildSignals:
    """The signals that a child survives, chosen by the thread that is about to start it.

    Args:
        process: The child.
    """

    def __init__(self, process: BaseProcess) -> None:
        target = getattr(process, "_target", None)
        self._is_loader_worker = str(getattr(target, "__module__", "")).startswith("torch.utils.data.")
        self._handled = handled_by_package()
        self._blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])

    def apply(self) -> None:
        """Unblock all other signals. The child calls this in its main thread."""
        if self._is_loader_worker:
            # SIGUSR1 may be meant for the script's own handler of SIGTERM.
            signal.pthread_sigmask(signal.SIG_SETMASK, {*self._blocked, *self._handled, signal.SIGUSR1})
            follow_parent()
            return
        # Other children may have handlers of their own, and nothing else would end them after a second Ctrl-C.
        if signal.SIGINT in self._handled:
            signal.signal(signal.SIGINT, _ignore_once)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked | (self._handled & {signal.SIGUSR1}))


def _ignore_once(*_: object) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def follow_parent() -> None:
    """End this worker of a data loader when its parent has ended or terminates it, even if SIGTERM is blocked."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    awaited = signal.pthread_sigmask(signal.SIG_BLOCK, []) & {signal.SIGTERM}

    def follow() -> None:
        while parent.is_alive():
            received = signal.sigtimedwait(awaited, 1)
            if received and received.si_pid == parent.pid:
                break
        # PyTorch would report any other status as a failure.
        os._exit(0)

    threading.Thread(target=follow, daemon=True).start()
