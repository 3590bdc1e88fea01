"""Agreements among ranks of which some may have died, undisturbed by other threads.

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

from hvd_gossip.comm.runtime.stall import MIN_NAP_SECONDS, StallContext

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["agree", "create_side_lock", "shrink", "side_calls_paused"]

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


TO_AGREE = StallContext(lambda rank: "the others to agree on who is left")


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
