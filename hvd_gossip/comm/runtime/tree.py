"""A binary tree of the ranks, on which something reaches all of them although each talks to at most three others."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from hvd_gossip.comm.runtime.communicators import NOTICE_TAG

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["children_of", "decide", "neighbors_of", "parents_of", "ready_neighbors"]

T = TypeVar("T")
GATHER_TAG = NOTICE_TAG - 2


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


def decide(comm: Intracomm, value: Any, choose: Callable[[list[Any]], T]) -> T:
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
