"""What each replica sends in an average on a graph; ranks and the simulator both count by these rules."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch

from hvd_gossip.graphs import Topology
from hvd_gossip.graphs.topologies.cliques import Cliques, Nodes
from hvd_gossip.graphs.topologies.derived import GroupMeans, sliced_cliques
from hvd_gossip.graphs.topologies.lattices import Lattice, halo_messages
from hvd_gossip.mixing.dtypes import sent_dtype
from hvd_gossip.mixing.kernels.clique_average import returned_dtype

__all__ = ["Volume", "inter_node_degrees", "volume"]


class Volume(NamedTuple):
    """What each replica sends of one vector, as int64 arrays of shape [n].

    Attributes:
        bytes: of all its messages.
        messages: their number, if none is cut into chunks.
        neighbors: the replicas whose averages hold its values; for groups on a graph, those in other groups.
        inter_node_bytes: the part of `bytes` that leaves its node, as if all slices of a group had the same length.
    """

    bytes: np.ndarray
    messages: np.ndarray
    neighbors: np.ndarray
    inter_node_bytes: np.ndarray


@lru_cache(maxsize=128)
def volume(
    topology: Topology, length: int, dtype: torch.dtype, compression: torch.dtype | None, nodes: Nodes = ()
) -> Volume:
    """Return what each replica sends to average a vector of `length` real numbers.

    The blocks of a dense lattice follow the nodes of the replicas.

    Example:
        >>> from hvd_gossip.graphs import complete, ring
        >>> [int(volume(graph(4), 1000, torch.float32, None).bytes[0]) for graph in (ring, complete)]
        [8000, 6000]
    """
    n = topology.n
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
        leaving = inter_node_degrees(topology, nodes)[ranks] * lengths * sent
        return Volume(degrees * lengths * sent, degrees * (lengths > 0), degrees, leaving)
    others = cliques.sizes[ranks] - 1
    own = slice_lengths(lengths, cliques.places[ranks], others + 1)
    returned = returned_dtype(dtype, compression).itemsize
    nbytes = (lengths - own) * sent + others * own * returned
    leaving = nbytes * inter_node_members(cliques, nodes)[ranks] // np.maximum(others, 1)
    lattice = topology.lattice
    if lattice is None or cliques.largest == topology.n:
        neighbors = others if lattice is None else np.full(len(ranks), lattice.k)
        return Volume(nbytes, 2 * others * (lengths > 0), neighbors, leaving)
    messages = 2 * others + halo_messages(lattice, cliques)[ranks]
    leaving += inter_node_halo_rows(lattice, cliques, nodes)[ranks] * own * sent
    return Volume(nbytes + lattice.k * own * sent, messages * (lengths > 0), np.full(len(ranks), lattice.k), leaving)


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
    messages = 2 * others * (length > 0) + between.messages
    leaving = inside * inter_node_members(groups, nodes) // np.maximum(others, 1) + between.inter_node_bytes
    return Volume(inside + between.bytes, messages, between.neighbors * is_owner, leaving)


def inter_node_degrees(topology: Topology, nodes: Nodes) -> np.ndarray:
    """Return the number of each replica's out-neighbors on other nodes."""
    if len(set(nodes)) == len(nodes):
        return topology.degrees()[1].astype(np.int64)
    receivers, senders, _ = topology.coordinates()
    node = np.asarray(nodes)
    is_remote: np.ndarray = node[senders] != node[receivers]
    return np.bincount(senders[is_remote], minlength=topology.n)


def inter_node_members(cliques: Cliques, nodes: Nodes) -> np.ndarray:
    """Return for each replica how many members of its group are on other nodes."""
    if not nodes:
        return cliques.sizes - 1
    return cliques.sizes - Cliques(cliques.labels * (max(nodes) + 1) + np.asarray(nodes)).sizes


def inter_node_halo_rows(lattice: Lattice, blocks: Cliques, nodes: Nodes) -> np.ndarray:
    """Return how many rows of its slice each replica sends to owners on other nodes, in the two adjacent blocks."""
    node = np.asarray(nodes or range(lattice.n))
    sizes = np.diff(blocks.starts)
    rows = np.zeros(lattice.n, np.int64)
    for shift, count in ((1, lattice.after), (-1, lattice.before)):
        adjacent = (blocks.labels - shift) % len(sizes)
        owners = blocks.starts[adjacent] + blocks.places * sizes[adjacent] // blocks.sizes
        rows += count * (node[owners] != node)
    return rows


def slice_lengths(length: int | np.ndarray, places: np.ndarray, slices: int | np.ndarray) -> np.ndarray:
    """Return the lengths of the slices at these places, when a vector is cut into almost equal slices."""
    return length * (places + 1) // slices - length * places // slices
