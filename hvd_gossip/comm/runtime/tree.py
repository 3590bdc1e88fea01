"""A binary tree of the ranks, on which something reaches all of them although each talks to at most three others."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any

from hvd_gossip.comm.runtime.communicators import NOTICE_TAG

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["children_of", "decide", "neighbors_of", "parents_of", "ready_neighbors", "reduce"]

GATHER_TAG = NOTICE_TAG - 2
REDUCE_TAG = NOTICE_TAG - 3


def parents_of(rank: int) -> list[int]:
    """Return a list with the parent of a rank, which is empty for rank 0."""
    return [(rank - 1) // 2] if rank else []


def children_of(rank: int, size: int) -> list[int]:
    """Return the children of a rank."""
    return list(range(2 * rank + 1, min(2 * rank + 3, size)))


def neighbors_of(rank: int, size: int) -> list[int]:
    """Return the parent and the children of a rank.

    Example:
        >>> [neighbors_of(rank, 5) for rank in range(5)]
        [[1, 2], [0, 3, 4], [0], [1], [1]]
    """
    return parents_of(rank) + children_of(rank, size)


def ready_neighbors(neighbors: Sequence[int], heard: Collection[int]) -> list[int]:
    """Return the neighbors that a rank can tell that all ranks on its side of the tree are ready.

    A rank is ready itself, and has heard this from some neighbors. Once it has heard from all, every rank is ready.

    Example:
        >>> ready_neighbors([0, 3, 4], heard={3}), ready_neighbors([0, 3, 4], heard={3, 4})
        ([], [0])
    """
    return [neighbor for neighbor in neighbors if all(other in heard for other in neighbors if other != neighbor)]


def decide[T](comm: Intracomm, value: Any, choose: Callable[[list[Any]], T]) -> T:
    """Return on all ranks what rank 0 computes from their values. All ranks must be known to call this now.

    After an allgather, each of the n ranks would have to read all n values.
    """
    rank = comm.Get_rank()
    size = comm.Get_size()
    values = {rank: value}
    for child in children_of(rank, size):
        values |= comm.recv(source=child, tag=GATHER_TAG)
    for parent in parents_of(rank):
        comm.send(values, parent, GATHER_TAG)
    return comm.bcast(None if rank else choose([values[other] for other in range(size)]))


def reduce[T](comm: Intracomm, value: T, combine: Callable[[T, T], T]) -> T | None:
    """Return on rank 0 the values of all ranks, combined in their order. No rank holds more than two at a time.

    The `reduce` of mpi4py uses a communicator of its own, which the death of a rank would not revoke.
    """
    rank = comm.Get_rank()
    distance = 1
    while distance < comm.Get_size():
        if rank & distance:
            comm.send(value, rank - distance, REDUCE_TAG)
            return None
        if rank + distance < comm.Get_size():
            value = combine(value, comm.recv(source=rank + distance, tag=REDUCE_TAG))
        distance *= 2
    return value
