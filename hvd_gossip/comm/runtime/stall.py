"""Waiting for other ranks: without taking the core from a rank that computes, and never forever in silence.

An operation says once what it waits for, by `with StallContext(...):`. The transports below it only call `wait`.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from hvd_gossip.comm.runtime import communicators, job, mpi as MPI, process, shutdown, tree
from hvd_gossip.membership import link
from hvd_gossip.utils.logs import get_logger, with_prefix
from hvd_gossip.utils.profiling import is_profiling, profiled
from hvd_gossip.utils.timer import Blocked

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = [
    "SKIPPING",
    "Monitor",
    "StallContext",
    "StallReporter",
    "Waiting",
    "advising",
    "current_context",
    "describe",
    "limited",
    "monitor",
    "name_ranks",
    "rank_list",
    "spins",
    "wait",
]

logger = get_logger(__name__)

STALL_CHECK_TIME_SECONDS = float(os.environ.get("HVD_GOSSIP_STALL_CHECK_TIME_SECONDS", "60"))
"""Seconds after which a waiting rank reports which ranks are missing."""
STALL_SHUTDOWN_TIME_SECONDS = float(os.environ.get("HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS", "inf"))
"""Seconds after which a waiting rank ends the job."""
SPINS = 200
"""Looks without sleep: a rank that comes within microseconds is not missed by a nap."""
MIN_NAP_SECONDS, MAX_NAP_SECONDS = 5e-5, 1e-3
"""Sleep between two looks: the first time, and at most."""
LONG_WAIT_SECONDS = 2e-3

WATCH_SECONDS = 0.02
"""Seconds from one call of `Monitor.duties` to the next."""
INSPECT_SECONDS, INSPECT_INTERVAL = 2.0, 0.25
"""Seconds of a wait after which it is inspected for the first time, and from then on."""
NOTE_SECONDS = 0.5
"""Seconds of a wait after which an elastic launcher learns of it, so that it can tell which host has stalled."""
RELAY_PART = 0.75
"""After this part of the time to a report, ranks pass on who is missing."""
MAX_RELAYS = 4
"""The most messages to one neighbor with which a rank does so in one wait."""
SHOWN_RANKS = 8
"""The most ranks that a message names."""
SKIPPING = (
    " To skip a batch on some ranks only, leave out its backward pass, or run that inside optimizer.no_sync() and call "
    "optimizer.zero_grad(). Then still call optimizer.step(), and run the rest of the loop."
)


class Monitor:
    """What the waits of this process know of its world.

    Attributes:
        duties: called now and then in a wait for all ranks; one may find that a rank has died, and raise an error.
        inspect: called in a long wait, to find out whether it can ever end; see `stall_inspector`.
        withdraw: takes back what `inspect` has said about an operation of a reporter.
        reporters: those that have a name.
        advice: sentences that end a report about the current wait, if it is in a call that a user may not expect.
        fact: a sentence for all reports, about something that this rank may have done differently from the others.
    """

    def __init__(self) -> None:
        self.duties: list[Callable[[], None]] = []
        self.inspect: Callable[[StallContext, int | None, bool], None] | None = None
        self.withdraw: Callable[[StallReporter], None] = lambda reporter: None
        self.reporters: list[StallReporter] = []
        self.advice = ""
        self.fact = ""


monitor = Monitor()
"""That of the current world, which alone replaces it."""


@contextmanager
def advising(advice: str) -> Iterator[None]:
    """Let reports about the waits inside end with this advice."""
    monitor.advice = advice
    try:
        yield
    finally:
        monitor.advice = ""


class StallContext:
    """What a rank waits for; nothing of it is put into words before the rank has stalled.

    Args:
        describe: return the missing ranks and the operation as text, given the rank that is known to be missing, or
            None.
        announce: called once after half of the time to a report.
        operation: what is known of an operation that all its ranks wait in.

    Attributes:
        is_deferred: returns whether the program does not need the result yet. A wait counts only from then on.
        last_wait: the seconds of the last wait that was not over at once, if such waits are likely to be alike. After
            a long one, the next does not begin by spinning. None turns this off.
        waited: the seconds of all waits in this context so far.
    """

    __slots__ = ("announce", "describe", "is_deferred", "last_wait", "operation", "waited")

    def __init__(
        self,
        describe: Callable[[int | None], str],
        announce: Callable[[], None] = lambda: None,
        operation: ReportedOperation | None = None,
    ) -> None:
        self.describe, self.announce, self.operation = describe, announce, operation
        self.is_deferred: Callable[[], bool] = lambda: False
        self.last_wait: float | None = None
        self.waited = 0.0

    def __enter__(self) -> None:
        _thread.contexts.append(self)

    def __exit__(self, *exception: object) -> None:
        _thread.contexts.pop()

    def wait(self, done: Callable[[], bool], rank: int | None = None, needs_all: bool = True) -> float:
        """Wait once in this context."""
        with self:
            return wait(done, rank, needs_all)


class _Contexts(threading.local):
    def __init__(self) -> None:
        self.contexts = [StallContext(lambda rank: "its neighbors")]


_thread = _Contexts()


def current_context() -> StallContext:
    """Return the operation that this thread is in, for a wait that takes place later."""
    return _thread.contexts[-1]


def describe(rank: int) -> str:
    """Return another rank, and the operation that this thread is in, in words."""
    return _thread.contexts[-1].describe(rank)


def spins() -> int:
    """Return how often a transport may poll by itself before it calls `wait`; a profile has to show the whole wait."""
    return 0 if is_profiling() else SPINS


def wait(done: Callable[[], bool], rank: int | None = None, needs_all: bool = True, nap: float = 0.0) -> float:
    """Wait until something is done, and return the seconds that it took.

    After `STALL_CHECK_TIME_SECONDS` the rank reports once and waits on; after `STALL_SHUTDOWN_TIME_SECONDS` it ends the
    job with status 1.

    Args:
        done: return whether the wait is over.
        rank: the rank that is missing, where it is known.
        needs_all: whether the wait may never be over once any rank has died; then it ends with an error.
        nap: seconds to sleep between all looks, where it is known to take that long.
    """
    start = time.monotonic()
    # Most waits are over at once, and should not pay for the profiler's range.
    if not nap and done():
        return time.monotonic() - start
    context = _thread.contexts[-1]
    if context.last_wait and context.last_wait > LONG_WAIT_SECONDS:
        nap = nap or nap_after(context.last_wait)
    try:
        with Blocked():
            seconds = _poll(done, rank, needs_all, nap, start)
    except BaseException:
        communicators.abandon_all()
        raise
    if context.last_wait is not None:
        context.last_wait = seconds
    context.waited += seconds
    return seconds


@profiled("wait")
def _poll(done: Callable[[], bool], rank: int | None, needs_all: bool, nap: float, start: float) -> float:
    for _ in range(0 if nap else SPINS):
        if done():
            return time.monotonic() - start
        os.sched_yield()
    with ExitStack() as long_wait:
        return _sleep_until(done, rank, needs_all, nap, start, long_wait)


def _sleep_until(
    done: Callable[[], bool], rank: int | None, needs_all: bool, nap: float, start: float, long_wait: ExitStack
) -> float:
    waiting_for = _thread.contexts[-1]
    begin = start
    while waiting_for.is_deferred() and not done():
        start = time.monotonic()
        time.sleep(nap or nap_after(start - begin))
    limit, waited = min(STALL_CHECK_TIME_SECONDS, STALL_SHUTDOWN_TIME_SECONDS), 0.0
    half, next_look, next_inspection = limit / 2, WATCH_SECONDS, INSPECT_SECONDS
    next_relay = RELAY_PART * limit
    next_note = NOTE_SECONDS
    while not done():
        time.sleep(nap or nap_after(time.monotonic() - begin))
        waited = time.monotonic() - start
        if waited > next_look:
            next_look = waited + WATCH_SECONDS
            shutdown.check_wait(waited)
            for duty in monitor.duties if needs_all else ():
                duty()
        if monitor.inspect is not None and waited > next_inspection:
            next_inspection = waited + INSPECT_INTERVAL
            monitor.inspect(waiting_for, rank, False)
        if waited > next_note:
            next_note = math.inf
            long_wait.enter_context(link.waiting(waited))
        if waited > half:
            half = math.inf
            waiting_for.announce()
        if waited > next_relay and waiting_for.operation:
            next_relay = waited + WATCH_SECONDS
            waiting_for.operation.relay()
        if waited > limit:
            report(waited, waiting_for.describe(rank))
            limit = STALL_SHUTDOWN_TIME_SECONDS if limit < STALL_SHUTDOWN_TIME_SECONDS else math.inf
    return time.monotonic() - begin


def nap_after(seconds: float) -> float:
    """Return the sleep between two looks. A long wait is looked at rarely: the core belongs to whoever computes."""
    return min(max(MIN_NAP_SECONDS, seconds / 8), MAX_NAP_SECONDS)


@contextmanager
def limited() -> Iterator[None]:
    """Let `STALL_SHUTDOWN_TIME_SECONDS` hold for a blocking call of MPI too; the report is this rank's stack."""
    if not 0 < STALL_SHUTDOWN_TIME_SECONDS < threading.TIMEOUT_MAX:
        yield
        return
    process.set_time_limit(STALL_SHUTDOWN_TIME_SECONDS)
    try:
        yield
    finally:
        process.clear_time_limit()


def report(waited: float, missing: str) -> None:
    """Log what this rank waits for, and end the job after `STALL_SHUTDOWN_TIME_SECONDS`."""
    text = (
        f"rank {job.comm().Get_rank()} has waited {waited:.0f} s for {missing}. Check that all ranks take the same "
        "number of steps and train the same parameters, and that none has exited without calling hvd.join()."
    )
    text += monitor.fact + (monitor.advice or SKIPPING)
    if waited <= STALL_SHUTDOWN_TIME_SECONDS:
        logger.warning(text, extra=with_prefix(""))
        return
    shutdown.log_reason(f"{text} The job ends.", prefix="")
    # Other ranks wait too, and get a moment for their own reports.
    time.sleep(1.0)
    shutdown.abort(1)


class Waiting(NamedTuple):
    """An operation that a rank waits in.

    Attributes:
        ranks: those that take part besides this one, or None for all ranks.
        where: the operation in words, which follow the names of the missing ranks.
    """

    ranks: Sequence[int] | None
    where: str


class ReportedOperation(NamedTuple):
    """An operation that takes place again and again.

    Attributes:
        reporter: of its ranks.
        name: the same on all ranks.
        begun: return how often this rank has begun it.
        waiting: return what this rank waits for.
    """

    reporter: StallReporter
    name: str
    begun: Callable[[], int]
    waiting: Callable[[], Waiting]

    def relay(self) -> None:
        """Pass on who is missing, in an operation of all ranks."""
        if self.waiting().ranks is None:
            self.reporter.relay(self.name, self.begun())


class StallReporter:
    """Finds out which ranks are missing: those that wait announce it to each other before they report.

    Whoever has not announced by the time of the report is late, dead, or somewhere else. In an operation of all ranks,
    a rank announces itself only to its neighbors in a tree, and later tells them which ranks have stayed silent. A
    missing rank cuts the tree, so each report names the missing ranks at the border of its own part.

    Args:
        comm: the ranks.
        name: the same on all these ranks, and of no other reporter; without one no wait is inspected.

    Attributes:
        comm: the ranks.
        name: the same.
        releases: how often these ranks have freed an optimizer together.
    """

    def __init__(self, comm: Intracomm, name: str | None = None) -> None:
        self.comm, self.name = comm, name
        self._neighbors = tree.neighbors_of(comm.Get_rank(), comm.Get_size())
        self._heard: dict[tuple[int, str], tuple[int, list[int]]] = {}
        self._relayed: tuple[str, int] | None = None
        self._told: dict[int, list[int]] = {}
        self._relays = Counter[int]()
        self.counts: dict[str, Callable[[], int]] = {}
        self.releases = 0
        if name is not None:
            monitor.reporters.append(self)

    def context(self, operation: str, count: Callable[[], int], waiting: Callable[[], Waiting]) -> StallContext:
        """Return the context of an operation that all its ranks wait in.

        Args:
            operation: the same name on all ranks.
            count: return how often this rank has begun the operation.
            waiting: return what it waits for; called only when the rank has stalled.
        """

        def describe(rank: int | None) -> str:
            ranks, where = waiting()
            missing = self.missing(operation, count(), ranks) if rank is None else [rank]
            return f"{self._name_ranks(missing, ranks)} {where}"

        def announce() -> None:
            ranks = waiting().ranks
            receivers = self._neighbors if ranks is None else ranks
            communicators.send_notice(self.comm, receivers, "waiting", (operation, count(), []))

        self.counts[operation] = count
        return StallContext(describe, announce, ReportedOperation(self, operation, count, waiting))

    def begun(self) -> dict[str, int]:
        """Return how often this rank has begun each operation, by the names of reporter and operation."""
        return {f"{self.name} {operation}": count() for operation, count in self.counts.items()}

    def missing(self, operation: str, number: int, ranks: Sequence[int] | None) -> list[int]:
        """Return the ranks that have not announced to wait in this operation, or in a later one of its kind."""
        if ranks is None:
            return self.relay(operation, number)
        self._read_announcements()
        return [rank for rank in ranks if self._heard.get((rank, operation), (-1,))[0] < number]

    def relay(self, operation: str, number: int) -> list[int]:
        """Tell each neighbor in the tree who is missing in the other directions, and return all that are known."""
        self._read_announcements()
        if self._relayed != (operation, number):
            self._relayed = operation, number
            self._told.clear()
            self._relays.clear()
        beyond = {}
        for neighbor in self._neighbors:
            latest, missing = self._heard.get((neighbor, operation), (-1, []))
            if latest < number:
                missing = [neighbor]
            beyond[neighbor] = missing if latest <= number else []
        for neighbor in self._neighbors:
            others = sorted(rank for side, ranks in beyond.items() if side != neighbor for rank in ranks)[:SHOWN_RANKS]
            is_news = others != self._told.get(neighbor, []) and beyond[neighbor] != [neighbor]
            if is_news and self._relays[neighbor] < MAX_RELAYS:
                self._told[neighbor] = others
                self._relays[neighbor] += 1
                communicators.send_notice(self.comm, [neighbor], "waiting", (operation, number, others))
        return sorted(rank for ranks in beyond.values() for rank in ranks)[:SHOWN_RANKS]

    def _read_announcements(self) -> None:
        # They are read only in long waits: nobody pays for them while all ranks are on time.
        for sender, (name, number, missing) in communicators.receive_notices(self.comm, "waiting"):
            if number >= self._heard.get((sender, name), (-1,))[0]:
                self._heard[sender, name] = number, missing

    def _name_ranks(self, missing: Sequence[int], ranks: Sequence[int] | None) -> str:
        """Return the missing ranks in words, by their numbers in the whole job."""
        if not missing and ranks is None:
            return "another rank"
        # Where all have announced, one of them waits for a rank further away.
        own = missing or ranks or ()
        # A dead rank that has been replaced is no longer part of the job.
        pairs = zip(own, job.translate(self.comm, own), strict=True)
        shown = [rank if number == MPI.UNDEFINED else number for rank, number in pairs]
        if missing or len(shown) == 1:
            return name_ranks(shown)
        return f"one of {name_ranks(shown)}, which are also waiting,"


def name_ranks(ranks: Sequence[int], total: int = 0) -> str:
    """Return `rank_list` after the word "rank" or "ranks"."""
    return f"rank{'s' * (max(total, len(ranks)) != 1)} {rank_list(ranks, total)}"


def rank_list(ranks: Sequence[int], total: int = 0) -> str:
    """Return the first ranks by number, and how many more there are in the list, or in a larger total."""
    shown = ranks[:SHOWN_RANKS]
    more = max(total, len(ranks)) - len(shown)
    return ", ".join(map(str, shown)) + (f" and {more} more" if more else "")
