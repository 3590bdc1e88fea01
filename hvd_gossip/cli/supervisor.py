"""Runs a launcher as a child process, and passes signals on to it."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from types import FrameType

from hvd_gossip.comm.runtime.launcher import writable_temporary_folder
from hvd_gossip.membership.messages import STOPPED_STATUS
from hvd_gossip.utils.signals import STOP_SIGNALS

__all__ = ["Supervisor"]

PR_SET_PDEATHSIG = 1
INTERRUPTS: dict[int, str] = {signal.SIGINT: "Ctrl-C", signal.SIGTERM: "SIGTERM"}


class Supervisor:
    """Runs one command after the other, and passes on the signals that this process gets.

    Args:
        hidden: Those of SIGINT and SIGTERM on which the launcher would kill the ranks before they have saved. It gets
            SIGUSR1 in place of the first one, and SIGTERM in place of a second.

    Attributes:
        signal: The last signal, or None.
    """

    def __init__(self, hidden: Collection[int] = ()) -> None:
        self.signal: int | None = None
        self._hidden = hidden
        self._process: subprocess.Popen[bytes] | None = None
        self._early_signals: list[int] = []
        for number in (*STOP_SIGNALS, signal.SIGUSR2):
            signal.signal(number, self._hand_on)

    def _hand_on(self, number: int, frame: FrameType | None) -> None:
        is_repeated = self.signal == number
        self.signal = number
        if number in self._hidden:
            if not is_repeated:
                message = f"hvd-gossip: stopping the ranks; {INTERRUPTS[number]} again quits without saving.\n"
                os.write(2, message.encode())
            number = signal.SIGTERM if is_repeated else signal.SIGUSR1
        elif number == signal.SIGINT and is_in_foreground():
            # A terminal has sent it to the launcher too.
            return
        if self._process:
            self._process.send_signal(number)
        else:
            self._early_signals.append(number)

    def run(self, words: Sequence[str]) -> int:
        """Run a command, unless a signal has come before, and return its exit status as a shell does."""
        self._process = None
        status = STOPPED_STATUS
        if not self.signal:
            with writable_temporary_folder():
                prepare = partial(prepare_child, signal.SIGINT in self._hidden)
                self._process = subprocess.Popen(words, preexec_fn=prepare)
            # The command already runs before `Popen` returns.
            for number in self._early_signals:
                self._process.send_signal(number)
            status = self._process.wait()
        if status and self.signal == signal.SIGINT:
            return 128 + signal.SIGINT
        return status if status >= 0 else 128 - status


def is_in_foreground() -> bool:
    """Return whether a terminal sends Ctrl-C to this process group."""
    try:
        with Path("/dev/tty").open() as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


def prepare_child(hides_interrupts: bool) -> None:
    # A supervisor that is killed must not leave the job running.
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    if hides_interrupts:
        # In a process group of its own, the launcher could not read the terminal. It unblocks signals in its ranks.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
