"""What MPI tells a rank about others that have died, by its user-level failure mitigation (ULFM)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from hvd_gossip.comm.runtime import launcher, mpi as MPI

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

__all__ = [
    "RankEndsError",
    "RankFailedError",
    "check_support",
    "failed_ranks",
    "failures_ignored",
    "is_complete",
    "is_failure_on",
    "is_rank_failure",
]


class RankFailedError(RuntimeError):
    """Another rank has died, or a rank that noticed it has told this one."""


class RankEndsError(RuntimeError):
    """This rank ends, for a reason that has been printed, and waits for no other one."""


def check_support() -> str | None:
    """Return why this job cannot go on without a rank, or None."""
    if launcher.is_fault_tolerant() and hasattr(MPI.Comm, "Shrink"):
        return None
    return "ranks can go on without others only with Open MPI 5 or newer and mpirun --with-ft ulfm"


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
