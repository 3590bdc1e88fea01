"""What MPI tells a rank about others that have died, by its user-level failure mitigation (ULFM).

Open MPI 5.0.11 gives some agreements a wrong value, not even the same on all ranks, if another thread of a rank calls
MPI meanwhile. Threads beside the main one therefore make no calls during an agreement.

Source: Herault et al., Practical scalable consensus for pseudo-synchronous distributed systems (2015),
doi:10.1145/2807591.2807665.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, cast

import numpy as np

from hvd_gossip.comm.runtime import launcher, mpi as MPI
from hvd_gossip.comm.runtime.shutdown import RankEndsError
from hvd_gossip.comm.runtime.stall import MIN_NAP_SECONDS, StallContext

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

__all__ = [
    "RankFailedError",
    "agree",
    "check_support",
    "create_side_lock",
    "failed_ranks",
    "failures_ignored",
    "is_complete",
    "is_failure_on",
    "is_rank_failure",
    "shrink",
    "side_calls_paused",
]


class RankFailedError(RuntimeError):
    """Another rank has died, or a rank that noticed it has told this one."""


def check_support() -> str | None:
    """Return why this job cannot go on without a rank, or None."""
    if launcher.is_fault_tolerant() and hasattr(MPI.Comm, "Shrink"):
        return None
    return "fault tolerance requires Open MPI 5 or newer and mpirun --with-ft ulfm"


def is_rank_failure(error: BaseException) -> bool:
    """Return whether an error says that another rank has died."""
    if isinstance(error, MPI.Exception):
        classes = (MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED_PENDING, MPI.ERR_REVOKED)
        return error.Get_error_class() in classes
    return isinstance(error, RankFailedError)


def is_failure_on(comm: Intracomm, error: Exception) -> bool:
    """Return whether an error is due to the death of a rank.

    Collectives of Open MPI give it other names too, or none: then mpi4py fails in any way on what has not arrived. An
    error that all ranks raise alike has another reason.
    """
    if getattr(error, "is_collective", False) or isinstance(error, RankEndsError):
        return False
    return is_rank_failure(error) or bool(comm.Is_revoked() or failed_ranks(comm))


@contextmanager
def failures_ignored() -> Iterator[None]:
    """End what is done inside when another rank has died, without an error."""
    try:
        yield
    except Exception as error:
        if not is_rank_failure(error):
            raise


def is_complete(request: Request) -> bool:
    """Return whether a request is complete, or never will be because a rank has died."""
    with failures_ignored():
        return request.Test()
    return True


def failed_ranks(comm: Intracomm) -> list[int]:
    """Return the ranks of a communicator that have died, as far as this one knows; waits for nobody."""
    with failures_ignored():
        # Only calls that wait for messages let Open MPI learn of a failure; nobody sends any to itself.
        comm.Iprobe(comm.Get_rank())
    failed, everyone = comm.Get_failed(), comm.Get_group()
    ranks = list(failed.Translate_ranks(group=everyone))
    for group in (failed, everyone):
        group.Free()
    return ranks


_side_locks: set[weakref.ref[threading.Lock]] = set()


def create_side_lock() -> threading.Lock:
    """Return a lock that a thread beside the main one holds while it calls MPI, one for each thread."""
    lock = threading.Lock()
    _side_locks.add(weakref.ref(lock, _side_locks.discard))
    return lock


@contextmanager
def side_calls_paused() -> Iterator[None]:
    """Wait until no other thread calls MPI, and let none do so inside."""
    while True:
        locks = [lock for reference in _side_locks.copy() if (lock := reference())]
        with ExitStack() as stack:
            # A thread may have to answer another rank before the next one lets go of its lock: none is kept meanwhile.
            if all(lock.acquire(blocking=False) and stack.callback(lock.release) for lock in locks):
                yield
                return
        time.sleep(MIN_NAP_SECONDS)


TO_AGREE = StallContext(lambda rank: "the other ranks to agree on which ranks are alive")


def agree(comm: Intracomm, value: bool) -> bool:
    """Return whether all ranks that are left have given True, the same on all.

    Raises:
        MPI.Exception: ranks have died.
    """
    result = np.array([value], np.int32)
    with side_calls_paused():
        request = comm.Iagree(result)

    def is_complete() -> bool:
        with side_calls_paused():
            return request.Test()

    # Ranks without a common clock may be late by an epoch, and need this one's threads until then.
    TO_AGREE.wait(is_complete, needs_all=False)
    return bool(result[0])


def shrink(comm: Intracomm) -> Intracomm:
    """Return a communicator of the ranks that are left, which all call this now."""
    with side_calls_paused():
        return cast("Intracomm", comm.Shrink())
