"""What each replica sends in an average on a graph; ranks and the simulator both count by these rules."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch

from hvd_gossip.graphs import Topology
from hvd_gossip.graphs.topologies.cliques import Cliques, Nodes
from hvd_gossip.graphs.topologies.derived import GroupMeans, sliced_cliques
from hvd_gossip.graphs.topologies.lattices import halo_messages
from hvd_gossip.mixing.dtypes import sent_dtype
from hvd_gossip.mixing.kernels.clique_average import returned_dtype

__all__ = ["Volume", "volume"]


class Volume(NamedTuple):
    """What each replica sends of one vector, as int64 arrays of shape [n].

    Attributes:
        bytes: of all its messages.
        messages: their number, if none is cut into chunks.
        neighbors: the replicas whose averages hold its values; for groups on a graph, those in other groups.
    """

    bytes: np.ndarray
    messages: np.ndarray
    neighbors: np.ndarray


@lru_cache(maxsize=128)
def volume(
    topology: Topology, length: int, dtype: torch.dtype, compression: torch.dtype | None, nodes: Nodes = ()
) -> Volume:
    """Return what each replica sends to average a vector of `length` real numbers.

    The nodes of the replicas only matter for a dense lattice, whose blocks follow them.

    Example:
        >>> from hvd_gossip.graphs import complete, ring
        >>> [int(volume(graph(4), 1000, torch.float32, None).bytes[0]) for graph in (ring, complete)]
        [8000, 6000]
    """
    n = topology.n
    if topology.is_allreduce:
        nbytes = 2 * (n - 1) * length * dtype.to_real().itemsize // n
        return Volume(np.full(n, nbytes), np.full(n, 2 * (n - 1)), np.full(n, n - 1))
    if isinstance(topology, GroupMeans):
        return volume_of_groups(topology, length, dtype, compression, nodes)
    return volume_of_rows(topology, np.arange(n), np.full(n, length), dtype, compression, nodes)


def volume_of_rows(
    topology: Topology,
    ranks: np.ndarray,
    lengths: np.ndarray,
    dtype: torch.dtype,
    compression: torch.dtype | None,
    nodes: Nodes,
) -> Volume:
    """Return what some replicas send of vectors that have these lengths."""
    sent = sent_dtype(dtype, compression).itemsize
    cliques = sliced_cliques(topology, compression is not None, nodes)
    if cliques is None:
        degrees = topology.degrees()[1][ranks].astype(np.int64)
        return Volume(degrees * lengths * sent, degrees * (lengths > 0), degrees)
    others = cliques.sizes[ranks] - 1
    own = slice_lengths(lengths, cliques.places[ranks], others + 1)
    returned = returned_dtype(topology, dtype, compression).itemsize
    nbytes = (lengths - own) * sent + others * own * returned
    lattice = topology.lattice
    if lattice is None or cliques.largest == topology.n:
        neighbors = others if lattice is None else np.full(len(ranks), lattice.k)
        return Volume(nbytes, 2 * others * (lengths > 0), neighbors)
    messages = 2 * others + halo_messages(lattice, cliques)[ranks]
    return Volume(nbytes + lattice.k * own * sent, messages * (lengths > 0), np.full(len(ranks), lattice.k))


def volume_of_groups(
    topology: GroupMeans, length: int, dtype: torch.dtype, compression: torch.dtype | None, nodes: Nodes
) -> Volume:
    """Return what ranks send within their groups, and as the owners of slices between groups."""
    groups = Cliques(topology.groups)
    slices = int(groups.sizes.min())
    is_owner = groups.places < slices
    own = slice_lengths(length, groups.places, slices) * is_owner
    others = groups.sizes - 1
    inside = (length - own + others * own) * dtype.to_real().itemsize
    between = volume_of_rows(
        topology.between, topology.groups, own, dtype, compression, topology.nodes_of_groups(nodes)
    )
    return Volume(inside + between.bytes, 2 * others * (length > 0) + between.messages, between.neighbors * is_owner)


def slice_lengths(length: int | np.ndarray, places: np.ndarray, slices: int | np.ndarray) -> np.ndarray:
    """Return the lengths of the slices at these places, when a vector is cut into almost equal slices."""
    return length * (places + 1) // slices - length * places // slices
