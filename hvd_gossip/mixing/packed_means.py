"""The mean of packed vectors over all replicas: the order of its sums, for ranks and the simulator.

The mean is taken in stages. In each group of a stage, each member sums one slice and packs the sum again. The owners of
the same slice in different groups form the groups of the next stage, and the result returns the same way. The first
groups are the nodes. Up to 32 nodes then form a single group, and up to 1,024 the rows and the columns of a grid. So a
rank has at most 31 peers in each stage, and sends about as much as in a ring allreduce of the packed bytes.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.graphs.topologies.cliques import Nodes
from hvd_gossip.mixing.kernels.segments import ALL_BLOCKS, PIECE_BLOCKS
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils import accelerator

__all__ = [
    "Leftovers",
    "Packed",
    "Place",
    "Stage",
    "count_packed_mean",
    "inter_node_share",
    "mean_of_packed_rows",
    "stages",
]

MAX_GROUP = 32
type Leftovers = dict[tuple[int, ...], Tensor]
"""What was rounded away from the sums of this process, by their place in the mean."""


class Place(NamedTuple):
    """The place of a sum in a mean.

    Attributes:
        vector: the index of the packed vector.
        first_block: where the slice begins in that vector.
        key: identifies the sum from mean to mean.
    """

    vector: int
    first_block: int
    key: tuple[int, ...]


class Packed(ABC):
    """Vectors of packed blocks. `start_packed` of a mixer returns their mean in the same format.

    Args:
        vectors: of bytes; in the simulator, these are matrices with a row for each replica.
        block_bytes: the size of a packed block.
        description: of the values, for stall reports.
        nodes: the node of each replica, if the ranks of a node shall form the first groups.
        is_equal_on_node: whether the replicas of a node have the same vectors, which then need no sum.

    Attributes:
        memory: the vectors, of which a transport has to `fill` each piece before it reads that.
        allows_long_slices: False if the leftovers of a loaded state belong to sums of one chunk each.
        aligned_blocks: NCCL's slices have a multiple of this many blocks. It copies byte by byte unless a slice begins
            at a multiple of 16 bytes, but the leftovers of a loaded state may belong to other slices.
    """

    allows_long_slices = True
    aligned_blocks = 16

    def __init__(
        self, vectors: Sequence[Tensor], block_bytes: int, description: str, nodes: Nodes, is_equal_on_node: bool
    ) -> None:
        self.memory = vectors
        self.block_bytes = block_bytes
        self.description = description
        self.nodes = nodes
        self.is_equal_on_node = is_equal_on_node
        self._unpacked: dict[int, tuple[int, Callable[[range], None]]] = {}

    def pack_from(self, packers: Sequence[Callable[[range], None]]) -> None:
        """Write each vector with a function that packs a range of its blocks.

        A rank on a CPU packs each piece only when it is sent, so that it can pack while the previous piece travels. The
        values must therefore not change until the mean has been started.
        """
        is_long = any(vector.ndim == 1 and vector.shape[0] > PIECE_BLOCKS * self.block_bytes for vector in self.memory)
        if is_long and not any(map(accelerator.is_on_device, self.memory)):
            self._unpacked = {index: (0, pack) for index, pack in enumerate(packers)}
            return
        for pack in packers:
            pack(ALL_BLOCKS)

    def fill(self, piece: Tensor) -> None:
        """Pack a vector up to the end of one of its pieces."""
        for index, (first_block, pack) in list(self._unpacked.items()):
            vector = self.memory[index]
            end = piece.data_ptr() + len(piece) - vector.data_ptr()
            if first_block * self.block_bytes < end <= len(vector):
                blocks = range(first_block, -(-end // self.block_bytes))
                pack(blocks)
                self._unpacked[index] = (blocks.stop, pack)
                if end == len(vector):
                    # The function keeps the values alive.
                    del self._unpacked[index]

    @property
    def vectors(self) -> Sequence[Tensor]:
        """The packed vectors."""
        for vector in self.memory if self._unpacked else ():
            self.fill(vector)
        return self.memory

    @abstractmethod
    def sum(self, parts: Tensor, weights: Sequence[float], place: Place) -> Tensor:
        """Return the packed, weighted sum of the rows of a matrix."""


class Stage(NamedTuple):
    """The sums of one stage. Its inputs are the replicas, or else the groups of the stage before.

    Attributes:
        groups: the inputs of each sum.
        weights: of each input, or None if the inputs of a group are equal and their sum is left to the next stage.
    """

    groups: Sequence[Sequence[int]]
    weights: Sequence[float] | None


def stages(size: int, nodes: Nodes = (), is_equal_on_node: bool = False) -> list[Stage]:
    """Return the stages of a mean of so many replicas.

    Example:
        >>> [stage.groups for stage in stages(33)]
        [[range(0, 16), range(16, 33)], [range(0, 2)]]
        >>> stages(4, (0, 1, 1, 1), is_equal_on_node=True)
        [Stage(groups=[[0], [1, 2, 3]], weights=None), Stage(groups=[range(0, 2)], weights=[0.25, 0.75])]
    """
    # Dividing in the first sums keeps them from overflowing.
    weights = [1 / size] * size
    members: dict[int, list[int]] = {}
    for replica, node in enumerate(nodes):
        members.setdefault(node, []).append(replica)
    result = []
    if 1 < len(members) < size:
        result.append(Stage(list(members.values()), None if is_equal_on_node else weights))
        weights = [len(group) / size if is_equal_on_node else 1.0 for group in members.values()]
    while len(weights) > 1:
        count = math.ceil(len(weights) / MAX_GROUP)
        bounds = pairwise(len(weights) * index // count for index in range(count + 1))
        result.append(Stage([range(begin, end) for begin, end in bounds], weights))
        weights = [1.0] * count
    return result


def mean_of_packed_rows(packed: Packed) -> list[Tensor]:
    """Return the means of the packed vectors of all replicas, which are `[n, bytes]` each."""
    means = []
    for index, vectors in enumerate(packed.vectors):
        # The last replica that survives has a plain vector, as a rank does.
        rows = torch.atleast_2d(vectors)
        inputs = list(rows)
        for depth, (groups, weights) in enumerate(stages(len(rows), packed.nodes, packed.is_equal_on_node)):
            sums = []
            for number, group in enumerate(groups):
                if weights is None:
                    sums.append(inputs[group[0]])
                    continue
                parts = torch.stack([inputs[member] for member in group])
                place = Place(index, 0, (index, depth, number))
                sums.append(packed.sum(parts, [weights[member] for member in group], place))
            inputs = sums
        means.append(inputs[0])
    return means


@lru_cache(maxsize=16)
def count_peers(size: int, nodes: Nodes) -> int:
    """Return the number of replicas with which the first one exchanges slices."""
    return sum(len(stage.groups[0]) - 1 for stage in stages(size, nodes))


@lru_cache(maxsize=16)
def inter_node_share(size: int, first_groups: Nodes, nodes: Nodes) -> float:
    """Return the fraction of a mean's bytes that leave their node. Only the first stage has peers within a node.

    Args:
        size: the number of replicas.
        first_groups: the nodes that were given to `stages`.
        nodes: the node of each replica, or nothing if each replica counts as a node.

    Example:
        >>> nodes = (0, 0, 0, 1, 1, 1)
        >>> round(inter_node_share(6, nodes, nodes), 3), round(inter_node_share(6, (), nodes), 3)
        (0.2, 0.6)
    """
    if len(set(nodes)) == 1 or size == 1:
        return 0.0
    if not nodes:
        return 1.0
    within = 0.0
    for group in stages(size, first_groups)[0].groups:
        counts = Counter(nodes[replica] for replica in group).values()
        within += sum(count * (count - 1) for count in counts) / len(group)
    return 1 - within / (size - 1)


def count_packed_mean(traffic: Traffic, packed: Packed, size: int, nodes: Nodes = ()) -> None:
    """Add what a replica sends for such a mean, given the node of each replica."""
    share = inter_node_share(size, tuple(packed.nodes), nodes)
    peers = count_peers(size, tuple(packed.nodes))
    for buffer in packed.vectors:
        sent = 2 * (size - 1) * buffer.shape[-1] // size
        traffic.bytes += sent
        traffic.inter_node_bytes += round(share * sent)
        traffic.messages += 2 * peers
    if packed.is_equal_on_node:
        traffic.neighbors += peers
