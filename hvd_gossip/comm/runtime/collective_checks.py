"""Collective checks: before ranks act together, they find out that none has an error and that all ask for the same.

A sum of a few numbers answers both, one small message per rank and step of the sum; only when the answer is no are
texts gathered, to say who differs in what. A rank that never comes is named by those that wait for it.
"""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np

from hvd_gossip.comm.runtime import mpi as MPI, stall, tree
from hvd_gossip.comm.runtime.communicators import start_allreduce
from hvd_gossip.comm.runtime.stall import StallReporter, Waiting, name_ranks

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request


__all__ = ["CollectiveChecks", "collective_error", "digest", "merge_errors", "raise_collectively", "run"]

HEADER_NUMBERS = 3
"""So many numbers travel in the message with which every exchange begins."""
MAX_PURPOSE = 300
"""Characters of an operation in a message."""


class CollectiveChecks:
    """Checks and small exchanges among the ranks of a communicator, which all call the same methods in the same order.

    Args:
        comm: the ranks; nobody else uses it at the same time in another thread.
        name: as for `StallReporter`.

    Attributes:
        comm: the same.
        rank: this process in it.
        size: the number of its processes.
        needs_all: whether its waits end with an error once any rank of the job has died.
    """

    needs_all = True

    def __init__(self, comm: Intracomm, name: str | None = None) -> None:
        self.name = name
        self.adopt(comm)

    def adopt(self, comm: Intracomm) -> None:
        """Use another communicator from now on."""
        self.comm = comm
        self.rank: int = comm.Get_rank()
        self.size: int = comm.Get_size()
        self.stall_reporter = StallReporter(comm, self.name)
        self._calls, self._purpose = 0, ""
        self._waiting_for = self.stall_reporter.context(
            "check", lambda: self._calls, lambda: Waiting(None, f"to {self._purpose}")
        )
        self._maxima: tuple[np.ndarray, Request] | None = None

    @property
    def calls(self) -> int:
        """The number of waits for all ranks that this rank has begun on the current communicator."""
        return self._calls

    def revoke(self) -> None:
        """Let operations fail on all ranks when one has died: some wait for a rank that has noticed it and left."""
        self.comm.Revoke()

    def allreduce_sum(self, numbers: Sequence[int], purpose: str) -> list[int]:
        """Return the sums over all ranks of some numbers, modulo 2^64.

        Args:
            numbers: of this rank.
            purpose: what a missing rank should do, for the stall report.
        """
        return self.attempt(lambda: self._meet("sum", numbers, purpose))

    def _meet(self, kind: str, numbers: Sequence[int], purpose: str) -> list[int]:
        """Return sums over all ranks, once these have come for the same kind of exchange.

        Every exchange begins with a message of one size: MPI cannot tell ranks that they are in different ones.

        Raises:
            ValueError: on every rank, when they have come for different kinds.
        """
        key, padding = kind_digest(kind, len(numbers)), [0] * (HEADER_NUMBERS - len(numbers))
        keys, *totals = self._sum([key, *numbers[:HEADER_NUMBERS], *padding], purpose)
        if not self.is_common(key, keys):
            asked = self.comm.allgather((key, purpose[:MAX_PURPOSE], stall.monitor.advice))
            odd = next(rank for rank, (other, *_) in enumerate(asked) if other != asked[0][0])
            advice = asked[0][2] or asked[odd][2]
            raise collective_error(
                f"The ranks are in different operations: rank 0 is about to {asked[0][1]}, but rank {odd} is about to "
                f"{asked[odd][1]}. All ranks must call the same operations in the same order.{advice}"
            )
        return totals[: len(numbers)] if len(numbers) <= HEADER_NUMBERS else self._sum(numbers, purpose)

    def _sum(self, numbers: Sequence[int], purpose: str) -> list[int]:
        MPI.check_not_forked()
        totals = np.array(numbers, np.uint64)
        self.wait(start_allreduce(self.comm, totals, MPI.SUM).Test, purpose)
        return totals.tolist()

    def attempt[T](self, operation: Callable[[], T]) -> T:
        """Return the result of an operation of all ranks."""
        return operation()

    def maxima_of_last(self, values: Sequence[int]) -> list[int]:
        """Return the largest values of all ranks in the last call, zeros in the first one.

        What is sent now arrives while the ranks do something else, so that nobody waits for a rank that is late by less
        than the time between two calls.
        """
        return self.attempt(lambda: self._maxima_of_last(values))

    def _maxima_of_last(self, values: Sequence[int]) -> list[int]:
        maxima = np.zeros(len(values), np.int64)
        if self._maxima is not None:
            maxima, request = self._maxima
            self.wait(request.Test, "compare requests")
        result = np.array(values, np.int64)
        self._maxima = result, start_allreduce(self.comm, result, MPI.MAX)
        return maxima.tolist()

    def wait(self, done: Callable[[], bool], purpose: str) -> None:
        """Wait for something that all ranks do together.

        Args:
            done: return whether it is done.
            purpose: what a missing rank should do, for the stall report.
        """
        self._calls, self._purpose = self._calls + 1, purpose
        self._waiting_for.wait(done, needs_all=self.needs_all)

    def barrier(self, purpose: str = "reach a barrier", kind: str = "barrier") -> None:
        """Wait until all ranks are here. All of them raise an error if one is at a barrier of another kind."""
        self.attempt(lambda: self._meet(kind, (), purpose))

    def allgather(self, value: Any) -> list[Any]:
        """Return the values of all ranks, by rank; any picklable objects."""
        return self.attempt(lambda: self._arrive().allgather(value))

    def _arrive(self) -> Intracomm:
        """Wait for all ranks: pickled collectives cannot be polled, and give no report."""
        self._meet("objects", (), "exchange values")
        return self.comm

    def gather(self, value: Any, root: int = 0) -> list[Any] | None:
        """Return the values of all ranks on rank `root`, by rank, and None elsewhere."""
        return self.attempt(lambda: self._arrive().gather(value, root=root))

    def reduce(self, value: Any, combine: Callable[[Any, Any], Any]) -> Any:
        """Return on rank 0 the values of all ranks, combined pairwise in their order, and None elsewhere."""
        return self.attempt(lambda: tree.reduce(MPI.with_large_objects(self._arrive()), value, combine))

    def bcast(self, value: Any, root: int = 0) -> Any:
        """Return the value of rank `root` on every rank. It may be larger than MPI's limit of 2 GiB per call."""
        return self.attempt(lambda: MPI.with_large_objects(self._arrive()).bcast(value, root=root))

    def raise_collectively(self, error: str | None, kind: type[Exception] = ValueError) -> None:
        """Raise on every rank alike when any rank has an error to report.

        Args:
            error: this rank's message, or None.
            kind: what is raised.

        Raises:
            kind: some rank has an error; the message names the ranks, and its attribute `is_collective` is True.
        """
        if self.attempt(lambda: self._meet("errors", [error is not None], "report whether it has an error"))[0]:
            raise_collectively(self.comm, error, kind)

    def run_collectively(self, action: Callable[[], Any], kind: type[Exception] = ValueError) -> Any:
        """Run `action` on every rank and return its value; an error on one rank is raised on all."""
        value, error, cause = run(action)
        try:
            self.raise_collectively(error, kind)
        except kind as raised:
            raise raised from cause
        return value

    def warn_on_rank_0(self, action: Callable[[], Any]) -> Any:
        """Return the value of an action that warns of the same on every rank; only rank 0 shows the warning."""
        if self.rank == 0:
            return action()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)
            return action()

    def is_same(self, value: Any, purpose: str) -> bool:
        """Return whether all ranks hold a value of the same `repr`."""
        return self.are_same([value], purpose)[0]

    def are_same(self, values: Sequence[Any], purpose: str) -> list[bool]:
        """Return `is_same` for each of some values, equally many on all ranks, in one exchange."""
        if not values:
            return []
        numbers = list(map(digest, values))
        totals = self.allreduce_sum(numbers, purpose)
        return [self.is_common(number, total) for number, total in zip(numbers, totals, strict=True)]

    def is_common(self, number: int, total: int) -> bool:
        """Return whether all ranks have the same `digest`, given their sum. It is wrong with a chance of 2^-64."""
        return total == number * self.size % 2**64

    def check_same(self, what: str, value: Any) -> None:
        """Check that all ranks hold the same value.

        Raises:
            ValueError: on every rank; names the first rank that differs from rank 0.
        """
        if self.is_same(value, f"compare {what}"):
            return
        values = self.allgather(value)
        odd = next((rank for rank, other in enumerate(values) if other != values[0]), None)
        if odd is not None:
            raise collective_error(
                f"{what} differs between ranks: rank 0 has {values[0]}, rank {odd} has {values[odd]}"
            )

    def check_all_same(self, values: Mapping[str, Any]) -> None:
        """Check that all ranks hold the same for each of several named values.

        Raises:
            ValueError: on every rank; names the first value that differs, and the first rank.
        """
        if not self.is_same(dict(values), f"compare {', '.join(values)}"):
            for name, value in values.items():
                self.check_same(name, value)


def run(action: Callable[[], Any]) -> tuple[Any, str | None, Exception | None]:
    """Return the value of an action, its error message, and its error; what does not apply is None."""
    try:
        return action(), None, None
    except Exception as caught:
        return None, str(caught) or type(caught).__name__, caught


def digest(value: Any) -> int:
    """Return 64 well-mixed bits of a value's `repr`."""
    return int.from_bytes(hashlib.blake2b(repr(value).encode(), digest_size=8).digest(), "big")


@lru_cache
def kind_digest(kind: str, count: int) -> int:
    """Return what tells an exchange of so many numbers from other kinds."""
    return digest((kind, count))


def collective_error(text: str, kind: type[Exception] = ValueError) -> Exception:
    """Return an error that every rank raises alike, marked by the attribute `is_collective`."""
    error = kind(text)
    error.is_collective = True  # type: ignore[attr-defined]
    return error


def raise_collectively(comm: Intracomm, error: str | None, kind: type[Exception] = ValueError) -> None:
    """Gather the errors of all ranks, and raise on every rank alike when there are any."""
    if message := merge_errors(comm.allgather(error)):
        raise collective_error(message, kind)


def merge_errors(errors: Sequence[str | None]) -> str | None:
    """Return the errors of all ranks as one message that names the ranks, or None if there are none.

    Example:
        >>> merge_errors([None, "Expected a tensor, but got None."])
        'Expected a tensor, but got None. (on rank 1)'
    """
    first = next((message for message in errors if message is not None), None)
    if first is None:
        return None
    ranks = [rank for rank, message in enumerate(errors) if message is not None]
    others = {message for message in errors if message not in (None, first)}
    where = "" if len(ranks) == len(errors) else f" (on {name_ranks(ranks)})"
    text = f"{first}{where}"
    for message in sorted(map(str, others)):
        text = f"{text.removesuffix('.')}; also: {message}"
    return text
