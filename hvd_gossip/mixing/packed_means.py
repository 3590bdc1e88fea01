"""The mean of packed vectors over all replicas: the order of its sums, for ranks and the simulator.

The mean is taken in stages. In each group of a stage, each member sums one slice and packs the sum again. The owners of
the same slice in different groups form the groups of the next stage, and the result returns the same way. The first
groups may be the nodes. Up to 32 nodes then form a single group, and up to 1,024 the rows and the columns of a grid. So
a rank has at most 31 peers in each stage, and sends about as much as in a ring allreduce of the packed bytes.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.graphs.topologies.cliques import Nodes
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.mixing.kernels.segments import ALL_BLOCKS, PIECE_BLOCKS
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils import accelerator

__all__ = [
    "Packed",
    "Place",
    "Stage",
    "count_packed_mean",
    "inter_node_share",
    "mean_of_packed_rows",
    "stages",
    "stages_of_means",
    "sum_in_stages",
    "sum_of_rows",
]

MAX_GROUP = 32


class Place(NamedTuple):
    """The place of a sum in a mean.

    Attributes:
        vector: the index of the packed vector.
        first_block: where the slice begins in that vector.
    """

    vector: int
    first_block: int

    def after(self, blocks: int) -> Place:
        """Return the place that lies this many blocks further on."""
        return Place(self.vector, self.first_block + blocks)


class Packed(ABC):
    """Vectors of packed blocks. `start_packed` of a mixer returns their mean in the same format.

    Args:
        vectors: of bytes; in the simulator, these are matrices with a row for each replica.
        block_bytes: the size of a packed block.
        description: of the values, for stall reports.

    Attributes:
        memory: the vectors, which may not be written yet. A transport gets their pieces from `read`.
    """

    def __init__(self, vectors: Sequence[Tensor], block_bytes: int, description: str) -> None:
        self.memory = vectors
        self.block_bytes = block_bytes
        self.description = description
        self._pack: Callable[[range], None] | None = None
        self._packed_blocks = 0

    def pack_from(self, pack: Callable[[range], None]) -> None:
        """Write the only vector with a function that packs a range of its blocks.

        A rank on a CPU packs each piece only when it is sent, so that it can pack while the previous piece travels. The
        values must therefore not change until the mean has been started.
        """
        (vector,) = self.memory
        if vector.ndim == 1 and len(vector) > PIECE_BLOCKS * self.block_bytes and not accelerator.is_on_device(vector):
            self._pack = pack
        else:
            pack(ALL_BLOCKS)

    def read(self, place: Place, nbytes: int) -> Tensor:
        """Return a piece of a rank's vector, which is packed up to there if necessary."""
        vector = self.memory[place.vector]
        end_block = place.first_block + nbytes // self.block_bytes
        end = end_block * self.block_bytes
        if self._pack and self._packed_blocks < end_block:
            self._pack(range(self._packed_blocks, end_block))
            self._packed_blocks = end_block
            if end == len(vector):
                # The function keeps the values alive.
                self._pack = None
        return vector[end - nbytes : end]

    @property
    def vectors(self) -> Sequence[Tensor]:
        """The packed vectors."""
        if self._pack:
            self.read(Place(0, 0), len(self.memory[0]))
        return self.memory

    @abstractmethod
    def sum(self, parts: Tensor, factor: float, place: Place) -> Tensor:
        """Return the packed sum of the rows of a matrix times a factor."""


class Stage(NamedTuple):
    """The sums of one stage. Its inputs are the replicas, or else the groups of the stage before.

    Attributes:
        groups: the inputs of each sum.
        factor: of the sums. Dividing in the first stage keeps them from overflowing.
    """

    groups: Sequence[Sequence[int]]
    factor: float


def stages(size: int, nodes: Nodes = ()) -> list[Stage]:
    """Return the stages of a mean of so many replicas, which begins within their nodes if these are given.

    Example:
        >>> [stage.groups for stage in stages(33)]
        [[range(0, 16), range(16, 33)], [range(0, 2)]]
        >>> stages(4, (0, 1, 1, 1))
        [Stage(groups=[[0], [1, 2, 3]], factor=0.25), Stage(groups=[range(0, 2)], factor=1.0)]
    """
    members: dict[int, list[int]] = {}
    for replica, node in enumerate(nodes):
        members.setdefault(node, []).append(replica)
    result = []
    inputs = size
    if 1 < len(members) < size:
        result.append(Stage(list(members.values()), 1 / size))
        inputs = len(members)
    while inputs > 1:
        count = math.ceil(inputs / MAX_GROUP)
        bounds = pairwise(inputs * index // count for index in range(count + 1))
        result.append(Stage([range(begin, end) for begin, end in bounds], 1.0 if result else 1 / size))
        inputs = count
    return result


def stages_of_means(size: int, nodes: Nodes = ()) -> list[Stage]:
    """Return the same stages with other factors, with which values keep their magnitude. Their product is 1/n too."""
    return [Stage(groups, len(groups) / sum(map(len, groups))) for groups, _ in stages(size, nodes)]


def sum_in_stages(rows: Tensor, plan: Sequence[Stage], add: Callable[[Tensor, float, int, int], Tensor]) -> Tensor:
    """Return the mean of the rows of a matrix, as ranks take it in stages of consecutive inputs.

    `add` returns the sum of one group, given its rows, their factor, the index of the stage and that of its first row.
    """
    for depth, (groups, factor) in enumerate(plan):
        rows = torch.stack([add(rows[group[0] : group[-1] + 1], factor, depth, group[0]) for group in groups])
    return rows[0]


def sum_of_rows(rows: Tensor | list[Tensor], factor: float) -> Tensor:
    """Return the sum of some rows times a factor, added in their order and in float32 or better."""
    first, *others = rows
    total = first.to(accumulation_dtype(first.dtype), copy=True)
    for row in others:
        total += row
    return total.mul_(factor)


def mean_of_packed_rows(packed: Packed) -> list[Tensor]:
    """Return the means of the packed vectors of all replicas, which are `[n, bytes]` each."""

    def add(index: int, parts: Tensor, factor: float, *_: int) -> Tensor:
        return packed.sum(parts, factor, Place(index, 0))

    # The last replica that survives has a plain vector, as a rank does.
    matrices = map(torch.atleast_2d, packed.vectors)
    return [sum_in_stages(rows, stages(len(rows)), partial(add, index)) for index, rows in enumerate(matrices)]


@lru_cache(maxsize=16)
def count_peers(size: int) -> int:
    """Return the number of replicas with which the first one exchanges slices."""
    return sum(len(stage.groups[0]) - 1 for stage in stages(size))


@lru_cache(maxsize=16)
def inter_node_share(size: int, nodes: Nodes) -> float:
    """Return the fraction of a mean's bytes that leave their node. Only the first stage has peers within a node.

    Args:
        size: the number of replicas.
        nodes: the node of each replica, or nothing if each replica counts as a node.

    Example:
        >>> round(inter_node_share(6, (0, 0, 0, 1, 1, 1)), 3)
        0.6
    """
    if len(set(nodes)) == 1 or size == 1:
        return 0.0
    if not nodes:
        return 1.0
    within = 0.0
    for group in stages(size)[0].groups:
        counts = Counter(nodes[replica] for replica in group).values()
        within += sum(count * (count - 1) for count in counts) / len(group)
    return 1 - within / (size - 1)


def count_packed_mean(traffic: Traffic, packed: Packed, size: int, nodes: Nodes = ()) -> None:
    """Add what a replica sends for such a mean, given the node of each replica."""
    share = inter_node_share(size, nodes)
    peers = count_peers(size)
    for buffer in packed.vectors:
        sent = 2 * (size - 1) * buffer.shape[-1] // size
        traffic.bytes += sent
        traffic.inter_node_bytes += round(share * sent)
        traffic.messages += 2 * peers
