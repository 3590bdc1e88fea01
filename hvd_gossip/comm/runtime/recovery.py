"""How a job goes on when ranks die, by MPI's user-level failure mitigation (ULFM).

Ranks communicate in three ways. An *operation of all ranks*, such as gathering records, succeeds on all of them, or is
repeated by those that are left. An *exchange with neighbors* is not repeated, because others may have completed it: a
rank whose exchange fails keeps its own parameters, and the ranks recover after the step. In both cases those that are
left agree, build a smaller communicator, and let mixers and data follow. *Pairs* that average without a common clock
need no recovery: each rank looks for failures now and then, and chooses other partners.

Source: Bland et al., Post-failure recovery of MPI communication capability: Design and rationale (2013),
doi:10.1177/1094342013488238.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, cast

from hvd_gossip.comm.runtime import mpi as MPI, shutdown, tree
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import NOTICE_TAG
from hvd_gossip.comm.runtime.failures import RankFailedError, agree, failed_ranks, is_failure_on, shrink
from hvd_gossip.comm.runtime.progress_thread import are_others_resting
from hvd_gossip.comm.runtime.stall import StallContext, name_ranks
from hvd_gossip.utils.logs import get_logger

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

__all__ = ["ON_FAILURE", "Loss", "Recovery"]

logger = get_logger(__name__)

ON_FAILURE = ("abort", "continue", "replace")
"""What the other ranks do when one dies: end too, go on without it, or also start another one in its place later."""
TO_REST = StallContext(lambda rank: "its background exchanges to finish")
EXIT_TAG = NOTICE_TAG - 1
"""Of the messages by which ranks wait for each other at the end."""


class Loss(NamedTuple):
    """Ranks that have died.

    Attributes:
        ranks: their numbers when the job began.
        left: the number of ranks that go on.
        seconds: the duration of the recovery.
    """

    ranks: list[int]
    left: int
    seconds: float


class Recovery:
    """Lets the ranks of a world go on when others die.

    Args:
        world: the ranks; its communicator, rank and size change in a recovery.

    Attributes:
        losses: all failures so far.
        missing: the ranks that have died in each of them, as they were numbered before it.
        numbers: the ranks that are left, as they were numbered when the job began.
    """

    def __init__(self, world: CollectiveChecks) -> None:
        self._world = world
        self._is_nested = self._has_failed = False
        self._callbacks: list[Callable[[], None]] = []
        self.numbers = list(range(world.size))
        self.losses: list[Loss] = []
        self.missing: list[list[int]] = []
        self._errors: list[Exception] = []

    def register(self, callback: Callable[[], None]) -> None:
        """Let the ranks that are left call this function together in each recovery, the first one registered first."""
        self._callbacks.append(callback)

    def check(self) -> None:
        """Look for failures; waits do this now and then, for a dead rank's flags in shared memory never change.

        Raises:
            RankFailedError: another rank has died.
        """
        if self._world.comm.Is_revoked() or failed_ranks(self._world.comm):
            raise RankFailedError("another rank has died")

    def _is_failure(self, error: Exception) -> bool:
        """Return whether an error is due to the death of a rank."""
        if is_failure := is_failure_on(self._world.comm, error):
            # Its frames hold the buffers of requests, to which MPI writes until it has given them up.
            self._errors.append(error)
        return is_failure

    def find_dead(self) -> set[int]:
        """Return all ranks that have died, as they were numbered when the job began; waits for nobody."""
        dead = {rank for loss in self.losses for rank in loss.ranks}
        return dead.union(self.numbers[rank] for rank in failed_ranks(self._world.comm))

    def attempt[T](self, operation: Callable[[], T]) -> T:
        """Return the result of an operation of all ranks; if one dies, those that are left repeat it as a whole."""
        if self._is_nested:
            return operation()
        while True:
            result = self.complete(operation)
            if self._agree():
                return cast("T", result)
            self._recover()

    def exchange[T](self, operation: Callable[[], T]) -> T | None:
        """Return the result of an exchange with neighbors; from the death of a rank to `repair`, None without one."""
        if not self._has_failed and self._world.comm.Is_revoked():
            self._has_failed = True
            self._world.revoke()
        return None if self._has_failed else self.complete(operation)

    def complete[T](self, operation: Callable[[], T]) -> T | None:
        """Return the result of an exchange that may be under way already, or None if a death lets it fail."""
        was_nested, self._is_nested = self._is_nested, True
        try:
            return operation()
        except Exception as error:
            if not self._is_failure(error):
                raise
            self._has_failed = True
            self._world.revoke()
            return None
        finally:
            self._is_nested = was_nested

    @property
    def has_failed(self) -> bool:
        """Whether an exchange has failed since the last recovery."""
        return self._has_failed

    def repair(self) -> None:
        """Recover if an exchange has failed."""
        if self._has_failed:
            self._agree()
            self._recover()

    def wait_at_exit(self) -> None:
        """Wait until all ranks that are left are here, and recover with them until then."""

        def complete(requests: list[Request]) -> None:
            while not MPI.Request.Testall(requests):
                time.sleep(1e-3)
                self.check()
                shutdown.check_exit_timeout()

        def wait() -> None:
            # A barrier of a rank that has failed would be taken for one that the others have in their program.
            comm, nothing = self._world.comm, bytearray()
            parents = tree.parents_of(self._world.rank)
            children = tree.children_of(self._world.rank, self._world.size)
            for sources, destinations in ((children, parents), (parents, children)):
                complete([comm.Irecv(nothing, rank, EXIT_TAG) for rank in sources])
                complete([comm.Isend(nothing, rank, EXIT_TAG) for rank in destinations])

        self.attempt(wait)

    def _agree(self) -> bool:
        """Return whether all ranks have succeeded and are alive; the same on all that are left."""
        try:
            return agree(self._world.comm, not self._has_failed)
        except MPI.Exception as error:
            if not self._is_failure(error):
                raise
            return False

    def _recover(self) -> None:
        """Go on with the ranks that are left; more of them may die meanwhile."""
        start, world, before = time.monotonic(), self._world, self.numbers
        self._is_nested = True
        number = self.numbers[world.rank]
        while True:
            world.revoke()
            # Exchanges in the background learn of the failure from this communicator alone.
            TO_REST.wait(are_others_resting, needs_all=False)
            left, self._has_failed = shrink(world.comm), False
            self.complete(partial(self._continue_on, left, number))
            if self._agree():
                break
        self._is_nested = False
        self._errors.clear()
        dead = sorted(set(before) - set(self.numbers))
        self.missing.append([rank for rank, number in enumerate(before) if number in dead])
        self.losses.append(Loss(dead, world.size, time.monotonic() - start))
        if world.rank == 0:
            logger.warning(f"{name_ranks(dead)} died; training continues with world size {world.size}")

    def _continue_on(self, left: Intracomm, number: int) -> None:
        """Let the world and all that is built on it use a new communicator. `number` is this rank's in `numbers`."""
        self._world.adopt(left)
        self.numbers = left.allgather(number)
        for callback in self._callbacks:
            callback()
