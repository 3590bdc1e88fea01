"""A collective operation as one rank submits it, and the errors that it ends with."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from hvd_gossip.comm.runtime import collective_checks
from hvd_gossip.comm.runtime.progress_thread import delegated
from hvd_gossip.graphs import Row
from hvd_gossip.utils import accelerator

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["CollectiveError", "HorovodInternalError", "Operation", "Plan", "Request"]


class HorovodInternalError(RuntimeError):
    """Raised when a collective operation fails."""


class CollectiveError(HorovodInternalError, ValueError):
    """Ranks have asked for different things, or one of them for something impossible; raised on all of them."""


class Request(NamedTuple):
    """What one rank tells the others of an operation.

    Attributes:
        kind: the operation in one word.
        text: what is asked for, in words that are the same on all ranks.
        error: what is wrong with the arguments of this rank, or None.
        fingerprint: of the graph, whose edges and weights the words leave out.
        substitute: takes part for a rank that has joined; None if the operation needs all ranks.
    """

    kind: str
    text: str
    error: str | None = None
    fingerprint: bytes = b""
    substitute: Callable[[Intracomm], Any] | None = None


class Plan(NamedTuple):
    """An operation whose arguments are right as far as one rank can tell.

    Attributes:
        text: as in `Request`.
        act: exchanges values with the other ranks on a communicator, and leaves the tensors of the caller as they are.
            That of a neighbor operation is given a `Channel`, and may work in place.
        finish: makes the result of what `act` has returned.
        substitute: as in `Request`.
        fingerprint: as in `Request`.
        row: edges that belong to this call alone; both ends have to name each.
    """

    text: str
    act: Callable[[Any], Any]
    finish: Callable[[Any], Any] = lambda value: value
    substitute: Callable[[Intracomm], Any] | None = None
    fingerprint: bytes = b""
    row: Row | None = None


class Operation:
    """An operation that has been submitted.

    Args:
        kind: the operation in one word.
        prepare: check the arguments; an error is kept, for the other ranks have to learn of it.

    Attributes:
        request: what the other ranks are told.
        plan: does it; None if the arguments are wrong, and after the end.
        cause: what is wrong with them.
    """

    def __init__(self, kind: str, prepare: Callable[[], Plan]) -> None:
        plan, error, self.cause = collective_checks.run(prepare)
        self.plan: Plan | None = plan
        self.request = (
            Request(kind, plan.text, None, plan.fingerprint, plan.substitute) if plan else Request(kind, "", error)
        )
        self.submitted = time.monotonic()
        self._outcome: tuple[Any, BaseException | None] | None = None
        # A Future would add several microseconds to each operation, though few are waited for in another thread.
        self._under_way = threading.Lock()
        self._under_way.acquire()

    def done(self) -> bool:
        """Return whether there is a result or an error."""
        return self._outcome is not None

    def succeed(self, value: Any) -> None:
        """End with what the exchange has returned."""
        try:
            self._end(self.plan.finish(value) if self.plan else value, None)
        except Exception as error:
            self.fail(error)

    def fail(self, error: BaseException) -> None:
        """End with an error."""
        error.__cause__ = error.__cause__ or self.cause
        self._end(None, error)

    def _end(self, result: Any, error: BaseException | None) -> None:
        # Tensors live as long as somebody needs the result.
        self.plan, self._outcome = None, (result, error)
        self._under_way.release()

    def wait(self) -> Any:
        """Wait for another thread to end the operation; return the result or raise the error."""
        while self._outcome is None:
            with delegated(), self._under_way:
                pass
        result, error = self._outcome
        if error is not None:
            raise error
        # The memory may belong to a stream of the thread that has ended the operation.
        accelerator.keep_for_current_stream(result)
        return result
