"""Dense ring lattices, on which a block of consecutive replicas can share the work of an average.

Consecutive replicas listen to almost the same replicas. So each member of a block averages one slice of the vector for
the whole block. It needs that slice of all members, and of the k replicas around the block, which are its *halo*.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np

from hvd_gossip.graphs.topologies.cliques import Cliques, Nodes

__all__ = ["MIN_DEGREE", "Lattice", "blocks_of", "halo_messages", "lattice_of_row"]

MIN_DEGREE = 4
"""With fewer neighbors, whole vectors are no more than the three that slices may take."""
MAX_MERGED_BLOCKS = 3
"""Up to this many blocks all wait for each other anyway, so they may as well be one."""


class Lattice(NamedTuple):
    """`x_i <- x_i + share (mean(x_{i - before}, …, x_{i + after}) - x_i)`, with indices modulo n.

    Attributes:
        n: the number of replicas.
        before: the number of neighbors that precede a replica on the ring.
        after: the number of neighbors that follow it.
        share: 1 if a replica has the same weight as its neighbors, and less if the graph is lazy.
    """

    n: int
    before: int
    after: int
    share: float = 1.0

    @property
    def k(self) -> int:
        """The number of neighbors."""
        return self.before + self.after


def lattice_of_row(n: int, sources: np.ndarray, weights: np.ndarray) -> Lattice | None:
    """Return the lattice in which replica 0 has these sorted sources and weights, or None if there is no such lattice.

    Example:
        >>> lattice_of_row(9, np.array([1, 2, 7, 8]), np.full(4, 0.1))
        Lattice(n=9, before=2, after=2, share=0.5)
    """
    k = len(sources)
    if k < MIN_DEGREE or np.ptp(weights) > 1e-12 * weights[0] or not 0 < k * weights[0] < 1 - 1e-12:
        return None
    after = k // 2 if k == n - 1 else int((sources == np.arange(1, k + 1)).sum())
    before = k - after
    if not np.array_equal(sources[after:], np.arange(n - before, n)):
        return None
    return Lattice(n, before, after, round(float(weights[0]) * (k + 1), 14))


@lru_cache(maxsize=32)
def blocks_of(lattice: Lattice, nodes: Nodes = ()) -> Cliques:
    """Return the blocks of a lattice, which have at least k members each.

    The ring is halved again and again, between nodes where possible. So the blocks of a sparser lattice lie within
    those of a denser one, and a rank keeps its peers while k shrinks.

    Example:
        >>> blocks_of(Lattice(20, 2, 2)).starts.tolist()
        [0, 5, 10, 15, 20]
        >>> blocks_of(Lattice(20, 2, 2), tuple(replica // 6 for replica in range(20))).starts.tolist()
        [0, 6, 12, 20]
    """
    n = lattice.n
    borders = np.r_[0, np.flatnonzero(np.diff(nodes)) + 1, n] if nodes else np.arange(n + 1)
    starts = np.array([0, n])
    while len(cuts := find_cuts(starts, borders, lattice.k)):
        starts = np.union1d(starts, cuts)
    # A single block sends fewer bytes, but more of them between nodes if most neighbors share a node.
    spares_links = len(borders) > 2 and lattice.k < np.diff(borders).max()
    if len(starts) - 1 <= MAX_MERGED_BLOCKS and not spares_links:
        starts = np.array([0, n])
    return Cliques(np.repeat(starts[:-1], np.diff(starts)))


def find_cuts(starts: np.ndarray, borders: np.ndarray, min_size: int) -> np.ndarray:
    """Return where blocks can be halved: at the nearest border between two nodes, or in the middle within a node."""
    begins = starts[:-1]
    ends = starts[1:]
    middles = (begins + ends) // 2
    following = np.searchsorted(borders, middles, side="right")
    lower = borders[following - 1]
    upper = borders[following]
    nearest = np.where(upper - middles <= middles - lower, upper, lower)
    cuts = np.where((begins < nearest) & (nearest < ends), nearest, middles)
    return cuts[np.minimum(cuts - begins, ends - cuts) >= min_size]


def halo_messages(lattice: Lattice, blocks: Cliques) -> np.ndarray:
    """Return the number of messages that each replica sends to the adjacent blocks, as int64 of shape [n].

    Blocks of different sizes cut different slices, so a slice may overlap those of several owners.
    """
    sizes = np.diff(blocks.starts)
    messages = np.zeros(lattice.n, np.int64)
    for shift, rows in ((1, lattice.after), (-1, lattice.before)):
        if rows and len(sizes) > 1:
            others = np.roll(sizes, shift)[blocks.labels]
            messages += -(-(blocks.places + 1) * others // blocks.sizes) - blocks.places * others // blocks.sizes
    return messages
