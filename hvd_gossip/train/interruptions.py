"""Signals that end a run early, and the time of checkpoints within an epoch; all processes decide alike."""

from __future__ import annotations

import os
import re
import signal
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import IntEnum
from multiprocessing import forkserver, resource_tracker
from pathlib import Path

import psutil

from hvd_gossip.membership import link
from hvd_gossip.membership.messages import DIVERGED_STATUS, STOPPED_STATUS
from hvd_gossip.tasks.base import SampleError
from hvd_gossip.train.process_group import ProcessGroup
from hvd_gossip.utils import child_signals
from hvd_gossip.utils.signals import STOP_SIGNALS, StopSignal, VoteSchedule, blocking

__all__ = [
    "DIVERGED_STATUS",
    "EXIT_STATUS",
    "Interruptions",
    "Request",
    "StopCheck",
    "StoppedError",
    "parse_interval",
    "shield_worker",
    "start_shielded_server",
]

EXIT_STATUS = STOPPED_STATUS
OPEN_MPI_LAUNCHERS = ("prterun", "mpirun", "orterun", "mpiexec")
VOTE_SECONDS = 1.0


class Request(IntEnum):
    """What a process asks of all."""

    NOTHING = 0
    SAVE = 1
    STOP = 2
    END_DIVERGED = 3


def parse_interval(text: str | None) -> tuple[int, float]:
    """Return the steps and the seconds from one checkpoint to the next, 0 for what is not given.

    Raises:
        ValueError: the text is no number of steps or minutes.

    Example:
        >>> parse_interval("500"), parse_interval("10min"), parse_interval(None)
        ((500, 0.0), (0, 600.0), (0, 0.0))
    """
    if text is None:
        return 0, 0.0
    match = re.fullmatch(r"(\d+)|(\d+(?:\.\d+)?)min", text.strip())
    if not match or not float(match[1] or match[2]):
        raise ValueError(f"--checkpoint_every must be a number of steps (500) or of minutes (10min), but got {text!r}.")
    return int(match[1] or 0), 60 * float(match[2] or 0)


def start_shielded_server() -> None:
    """Start the server that forks the workers of data loaders, with `STOP_SIGNALS` blocked in it and in them.

    Launchers signal all processes of a rank, and the rank needs its workers until it has saved its state.
    """
    for start in (resource_tracker.ensure_running, forkserver.ensure_running):
        with blocking(STOP_SIGNALS):
            start()


def shield_worker(worker: int) -> None:
    """Let the worker of a data loader end when its rank has ended or terminates it, whatever others signal."""
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    child_signals.shield_worker(STOP_SIGNALS)


def tell_past_launcher(text: str) -> None:
    """Write to the terminal or pipe of Open MPI's launcher, if that has started this process.

    After Ctrl-C, the launcher drops the output of its ranks, sends them SIGTERM, and kills them a moment later.
    """
    parent = Path("/proc", str(os.getppid()))
    with suppress(OSError, psutil.Error):
        # In a file, the launcher's own output would overwrite the text.
        is_file = stat.S_ISREG((parent / "fd/2").stat().st_mode)
        if psutil.Process(os.getppid()).name() in OPEN_MPI_LAUNCHERS:
            descriptor = os.open("/dev/tty" if is_file else parent / "fd/2", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
            os.write(descriptor, os.fsencode(text))
            os.close(descriptor)


class Interruptions(StopSignal):
    """Finds out, at the same step on all processes, that one of them wants a checkpoint or the end.

    Args:
        is_first: return whether this is process 0, which asks for checkpoints; another one can take its place.
        compare: return the largest of some numbers that all processes have given, perhaps in an earlier call.
        has_diverged: return whether this process has seen that the run diverges.
        describe_saved: return a sentence on the newest checkpoint.
        wants_checkpoint: return whether this process asks for a checkpoint now; it is called at most once per vote.
    """

    def __init__(
        self,
        is_first: Callable[[], bool],
        compare: Callable[[Sequence[int]], Sequence[int]],
        has_diverged: Callable[[], bool] = lambda: False,
        describe_saved: Callable[[], str] = str,
        wants_checkpoint: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(self._tell_user)
        self._describe_saved = describe_saved
        self._is_first = is_first
        self._compare = compare
        self._has_diverged = has_diverged
        self._wants_checkpoint = wants_checkpoint
        self._votes = VoteSchedule()

    def _tell_user(self, number: int) -> None:
        if not self._is_first() or link.folder():
            return
        # `print` must not be called while the interrupted code is printing.
        if number == signal.SIGINT:
            os.write(2, os.fsencode(f"{self._describe_saved()} Saving a new one; Ctrl-C again quits without it.\n"))
        elif number == signal.SIGTERM:
            tell_past_launcher(f"{self._describe_saved()} Run the same command again to resume.\n")

    @property
    def is_interrupted(self) -> bool:
        """Whether this process has received Ctrl-C."""
        return self.received == signal.SIGINT

    @property
    def has_signal(self) -> bool:
        """Whether this process has received a signal to stop."""
        return self.received is not None

    def wants_to_stop(self) -> bool:
        """Return whether a signal or the launcher has asked this process to stop."""
        return self.has_signal or link.is_asked_to_leave()

    def own(self, is_due: bool = False) -> Request:
        """Return what this process asks for now."""
        if self.wants_to_stop():
            return Request.STOP
        if self._has_diverged():
            return Request.END_DIVERGED
        if (is_due and self._is_first()) or self._wants_checkpoint():
            return Request.SAVE
        return Request.NOTHING

    def after_step(self, is_due: bool = False, stage: int = 0) -> tuple[Request, int]:
        """Return what all processes do now, after a step, and the largest stage of any of them.

        Args:
            is_due: lets process 0 ask for a checkpoint.
            stage: of the checkpoint that this process writes.
        """
        if not self._votes.count_step() and not is_due:
            return Request.NOTHING, 0
        request, slowest, stage = self._compare([self.own(is_due), self._votes.milliseconds(), stage])
        self._votes.restart(slowest)
        return Request(request), stage


class StoppedError(Exception):
    """All processes have abandoned their evaluation, because one of them has to stop."""


class StopCheck:
    """Lets all processes leave loops of different lengths together, after a signal or a damaged sample on any of them.

    Args:
        group: the processes. They vote about once a second, and after their loop until all have ended theirs.
        wants_to_stop: return whether this process has been asked to stop.
    """

    def __init__(self, group: ProcessGroup, wants_to_stop: Callable[[], bool] = lambda: False) -> None:
        self._group = group
        self._wants_to_stop = wants_to_stop

    def over[T](self, items: Iterable[T]) -> Iterator[T]:
        """Yield the items. The body of the loop must not wait for other processes.

        Raises:
            StoppedError: on all processes, if one wants to stop while any has items left.
        """
        last_vote = time.monotonic()
        for item in items:
            if self._wants_to_stop() or time.monotonic() - last_vote >= VOTE_SECONDS:
                self._vote(is_busy=True)
                last_vote = time.monotonic()
            yield item
        while self._vote(is_busy=False):
            pass

    @contextmanager
    def sharing_errors(self) -> Iterator[None]:
        """Raise a `SampleError` on all processes, if it occurs in such a loop or just before it."""
        try:
            yield
        except SampleError as error:
            self._vote(is_busy=False, error=str(error))

    def _vote(self, is_busy: bool, error: str | None = None) -> bool:
        """Return whether any process is still in its loop."""
        own = [is_busy, self._wants_to_stop(), error is not None]
        busy, stopping, failed = self._group.allreduce_sum(own, "evaluate")
        if failed:
            self._group.raise_collectively(error)
        if busy and stopping:
            raise StoppedError
        return busy > 0
