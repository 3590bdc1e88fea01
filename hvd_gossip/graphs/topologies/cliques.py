"""Graphs whose components are cliques, in which each member can average one slice of the vector for all members."""

from __future__ import annotations

import numpy as np

__all__ = ["Cliques", "Nodes", "cliques_of_edges"]

type Nodes = tuple[int, ...]
"""The node of each replica, or nothing if each replica counts as a node."""


class Cliques:
    """Disjoint groups of replicas; members are numbered in the order of their ranks.

    Args:
        labels: a number for each replica that is equal within a group, int64 of shape [n].

    Attributes:
        labels: the group of each replica, numbered from 0 without gaps.
        order: the replicas, group by group.
        starts: where each group begins in `order`, followed by n.
        sizes: the size of the group of each replica.
        places: the number of each replica within its group.
        largest: the size of the largest group.

    Example:
        >>> cliques = Cliques(np.array([7, 3, 7, 7]))
        >>> cliques.members(2).tolist(), cliques.places.tolist()
        ([0, 2, 3], [0, 0, 1, 2])
    """

    def __init__(self, labels: np.ndarray) -> None:
        _, self.labels, counts = np.unique(labels, return_inverse=True, return_counts=True)
        self.order = np.argsort(self.labels, kind="stable")
        self.starts = np.concatenate([[0], np.cumsum(counts)])
        self.sizes = counts[self.labels]
        self.places = np.argsort(self.order) - self.starts[self.labels]
        self.largest = int(counts.max())

    def members(self, rank: int) -> np.ndarray:
        """Return the replicas in the group of a replica, itself included, in ascending order."""
        label = self.labels[rank]
        return self.order[self.starts[label] : self.starts[label + 1]]


def cliques_of_edges(n: int, rows: np.ndarray, columns: np.ndarray) -> Cliques | None:
    """Return the components of a graph if all are cliques and one has more than two members, or else None.

    Args:
        n: the number of replicas.
        rows: the receiving end of each edge, int64 of shape [m]; without loops, and each edge once.
        columns: the sending end of each edge, int64 of shape [m].
    """
    degrees = np.bincount(rows, minlength=n)
    if degrees.max() < 2:
        return None
    # In a clique, all members see the same lowest rank.
    labels = np.arange(n)
    np.minimum.at(labels, rows, columns)
    is_closed = np.array_equal(labels[rows], labels[columns])
    is_complete = np.array_equal(degrees + 1, np.bincount(labels)[labels])
    return Cliques(labels) if is_closed and is_complete else None
