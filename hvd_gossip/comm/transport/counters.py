"""Numbers that all ranks read and add to at any time, without the others' help: progress, and samples to share."""

from __future__ import annotations

import ctypes

import numpy as np

from hvd_gossip.comm.runtime.progress_thread import check_allowed
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.binding import use_shared_memory
from hvd_gossip.comm.transport.counter_keeper import CounterKeeper
from hvd_gossip.comm.transport.pairwise_memory import library
from hvd_gossip.comm.transport.shared_memory import PAGE_BYTES, map_all

__all__ = ["Counters"]


class Counters:
    """Integers that start at 0: in shared memory where all ranks have one node, else with one rank for all.

    All ranks create them together. They go on when ranks die.

    Args:
        world: the ranks.
        count: how many there are.
        shared_memory: whether to use it where that is possible (default: as for parameters).

    Raises:
        ValueError: on every rank, when one has to answer others and MPI allows no second thread.

    Example:
        >>> from hvd_gossip.comm.runtime import world
        >>> counters = Counters(world.start(), 2)
        >>> counters.fetch_and_add(1, 5), counters.fetch_and_add(1, 5), counters.values().tolist()
        (0, 5, [0, 10])
    """

    def __init__(self, world: World, count: int, shared_memory: bool | None = None) -> None:
        is_near = use_shared_memory(shared_memory) and world.local_size == world.size and library() is not None
        self._numbers = share_numbers(world, count) if all(world.allgather(is_near)) else None
        world.raise_collectively(check_allowed(self._numbers is None and world.size > 1))
        if self._numbers is None:
            self._keeper = CounterKeeper(world.duplicate(), count, world.may_lose_ranks)
            world.register_cleanup(self._keeper.free)

    def fetch_and_add(self, index: int, amount: int = 1) -> int:
        """Add to a number, and return what it was before; no two ranks get the same."""
        if self._numbers is None:
            return int(self._keeper.add(index, amount)[index])
        address = self._numbers.ctypes.data + 8 * index
        return int(library().fetch_and_add(ctypes.c_void_p(address), ctypes.c_int64(amount)))

    def values(self) -> np.ndarray:
        """Return all numbers, int64 of shape [count]."""
        return self._keeper.add(0, 0) if self._numbers is None else self._numbers.copy()


def share_numbers(world: World, count: int) -> np.ndarray | None:
    """Return numbers in memory that all ranks share, or None where every container has a /dev/shm of its own."""
    size = -(-8 * count // PAGE_BYTES) * PAGE_BYTES
    try:
        return np.frombuffer(map_all(world.node, size)[0], np.int64, count)
    except OSError:
        return None
