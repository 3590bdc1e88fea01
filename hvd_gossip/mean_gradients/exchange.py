"""The mean of one bucket over all ranks, in stages.

The ranks of a node first add up one slice each, exactly. Each then packs its slice into 4 bits, and averages it with
the ranks that hold the same slice on the other nodes. The result returns the same way.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import base
from hvd_gossip.comm.transport.backend import Backend, Ring, slice_bounds
from hvd_gossip.comm.transport.batches import BatchBackend, finish, mean_steps
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.mpi_backend import ChunkedBackend
from hvd_gossip.comm.transport.staged_mean import StagedMean, StageFormat, find_teams
from hvd_gossip.comm.transport.staging import Staging
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.compression import four_bits
from hvd_gossip.compression.four_bits import BLOCK, BLOCK_BYTES, FIRST_DTYPE, count_blocks
from hvd_gossip.mean_gradients.errors import VALUES, carry_over, find_errors, key_of, sum_at
from hvd_gossip.mixing.dtypes import INT4, accumulation_dtype, sent_dtype
from hvd_gossip.mixing.packed_means import Place, stages_of_means, sum_of_rows
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils import accelerator

__all__ = ["BucketMean", "Compression", "Network", "RankNetwork"]

SLICE_BYTES = 512 << 10
"""What an owner gets of a piece over MPI. Python's time per piece then hardly counts."""
START = Place(0, 0)
"""Blocks are counted from the beginning of the slice that has sizes."""

type Compression = torch.dtype | Literal["auto"] | None
"""With "auto", the mean takes 4 bits between nodes. A dtype holds between all ranks, and None is exact."""


class Network:
    """A rank's groups, and what carries their messages.

    Args:
        rank: this process.
        nodes: the node of each rank.
        compression: the format of the mean.
        backend: carries the messages.
        traffic: counts them.
        graphs: has the communicators of MPI, if that is used.

    Attributes:
        teams: this rank's group in each stage, up to the first in which it owns no slice.
        remote_peers: how many members of each of these groups are on other nodes.
        peers: the most ranks that any rank exchanges with.
        factors: the factor of the sums in each stage.
        dtype: the 16-bit format of all stages, or None.
        is_local: whether all ranks are on one node, and the mean does not take 4 bits.
        packed_depth: the first stage that takes 4 bits, or None.
        share: the number of this rank's slice among those that have sizes, and the number of these slices.
        group: takes a mean without 4 bits by its own allreduce, or None.
        allreduce: replaces a whole bucket by its mean and counts the traffic, instead of the stages; or None.
    """

    group: TorchGroup | None = None
    allreduce: Callable[[Tensor], None] | None = None

    def __init__(
        self,
        rank: int,
        nodes: Sequence[int],
        compression: Compression,
        backend: Backend,
        traffic: Traffic,
        graphs: DistGraphs | None = None,
    ) -> None:
        self.size = len(nodes)
        self.node_count = len(set(nodes))
        is_remote = [node != nodes[rank] for node in nodes]
        nodes = () if compression is INT4 else tuple(nodes)
        plan = stages_of_means(self.size, nodes)
        has_node_stage = 1 < len(set(nodes)) < self.size
        is_packed = compression is INT4 or (compression == "auto" and len(set(nodes)) > 1)
        self.packed_depth = int(has_node_stage) if is_packed else None
        self.dtype = compression if isinstance(compression, torch.dtype) and not is_packed else None
        self.factors = [stage.factor for stage in plan]
        self.is_local = len(set(nodes)) == 1
        self.traffic = traffic
        self.backend = backend
        self.teams = find_teams(plan, rank, self.size, graphs, backend.is_mpi, has_node_stage)
        self.remote_peers = [sum(is_remote[peer] for peer in team.ranks) for team in self.teams]
        self.peers = sum(max(map(len, stage.groups)) - 1 for stage in plan)
        if is_packed:
            backend.connect([team.group for team in self.teams])
        self.share = [self.teams[0].group.place, self.teams[0].group.owners] if has_node_stage else [0, 1]
        self.staging = Staging()

    def weights_in_sums(self) -> dict[str, float]:
        """Return the weight of this rank's packed gradients in each packed sum."""
        first = self.packed_depth or 0
        return {sum_at(depth): math.prod(self.factors[first : depth + 1]) for depth in range(first, len(self.factors))}


class RankNetwork(Network):
    """The network of the ranks of MPI, with the transport that they have chosen. All ranks create it together."""

    def __init__(self, world: World, choice: TransportChoice, compression: Compression, traffic: Traffic) -> None:
        self.group = choice.group
        self.graphs = DistGraphs(world)
        backend: Backend
        if choice.group:
            backend = BatchBackend(choice.group)
        else:
            backend = ChunkedBackend(base.chunk_bytes(world), world.latency, choice.is_direct)
        super().__init__(world.rank, world.nodes(), compression, backend, traffic, self.graphs)


class BucketMean(StagedMean):
    """Takes the mean of one bucket in each step, and keeps the sizes and the errors of this rank's slice.

    `run` changes no state until `take` commits it, so a mean can be discarded and repeated.
    """

    def __init__(self, network: Network) -> None:
        super().__init__(network.backend, network.teams, SLICE_BYTES)
        self.network = network
        self.sizes: Tensor | None = None
        self.errors: dict[str, Tensor] = {}
        self._has_sizes = False
        self._is_loaded = False
        # The ranges of the sizes that the pieces and their slices use, by their first block and their length.
        self._ranges: dict[tuple[int, int], Tensor] = {}
        self.discard()

    def discard(self) -> None:
        """Forget the last mean."""
        self.new_errors: dict[str, Tensor] = {}
        self.packed_means: list[tuple[Tensor, Tensor]] = []
        self._first_sizes: Tensor | None = None
        self.values: Tensor | None = None

    def run(self, values: Tensor, has_sizes: bool, may_overwrite: bool = True) -> None:
        """Average a real vector. `has_sizes` is the same on all ranks."""
        network = self.network
        self.discard()
        self._has_sizes = has_sizes
        is_staged = self.backend.needs_staging and accelerator.is_on_device(values)
        # A mean that stays packed until it is taken needs an eighth of the memory, and one pass less.
        if is_staged or not has_sizes or network.packed_depth != 0:
            values = values if may_overwrite else values.clone()
            self.values = values
        if network.allreduce:
            network.allreduce(values)
        elif network.group and network.packed_depth is None:
            compression = network.dtype and sent_dtype(values.dtype, network.dtype)
            finish(mean_steps(network.group, [values], [values], compression))
            network.traffic.count_allreduce(values, network.size, compression or accumulation_dtype(values.dtype))
        elif is_staged:
            with network.staging.staged(values) as staged:
                self.average(0, staged, START)
        else:
            self.average(0, values, START)

    def take(self, allocate: Callable[[], Tensor], age: int | None) -> Tensor:
        """Return the last mean, once.

        Args:
            allocate: returns a vector for it, and is called if it is still packed.
            age: as for `learn_sizes`, to let the sizes and the errors continue from this mean; or None.
        """
        mean = self.values
        if mean is None:
            mean = allocate()
            begin = 0
            for sizes, packed in self.packed_means:
                out = mean if len(self.packed_means) == 1 else mean[begin : begin + sizes.numel()]
                four_bits.unpack(packed, sizes, out, age)
                begin += sizes.numel()
        elif age is not None:
            for sizes, packed in self.packed_means:
                four_bits.learn_sizes(sizes, packed, age)
        self._finish(age)
        return mean

    def _finish(self, age: int | None) -> None:
        if age is not None:
            if self._is_loaded:
                carry_over(self.errors, self.new_errors, self.network.weights_in_sums())
                self._is_loaded = False
            self.errors = self.new_errors
            if not self._has_sizes:
                self._replace_sizes(self._first_sizes)
        self.discard()

    def _replace_sizes(self, sizes: Tensor | None) -> None:
        self.sizes = sizes
        self._ranges = {}

    def average(self, depth: int, vector: Tensor, place: Place) -> None:
        if depth == len(self.teams) or not vector.numel():
            return
        team = self.teams[depth]
        is_first_packed = depth == self.network.packed_depth
        if ring := self.backend.ring_of(team.group):
            self._average_in_node(ring, vector)
        elif team.group.size > 1:
            super().average(depth, vector, START if is_first_packed else place)
        else:
            # This node has a single rank, but others have more.
            self.average(depth + 1, vector.mul_(team.factor), place)
        if is_first_packed and not self._has_sizes:
            self._first_sizes = four_bits.first_sizes(vector)

    def _average_in_node(self, ring: Ring, vector: Tensor) -> None:
        """Take the first stage with NCCL's own sums, on the slices that `Floats` would have."""
        network = self.network
        group = self.teams[0].group
        bounds = slice_bounds(vector.numel(), BLOCK, group.owners, group.size)
        owned = slice(bounds[group.place], bounds[group.place + 1])
        sums = vector.to(accumulation_dtype(vector.dtype))
        ring.reduce_scatter(sums, bounds)
        total = sums[owned].mul_(self.teams[0].factor)
        self.average(1, total, START)
        if sums is not vector:
            vector[owned] = total
        ring.allgather(vector, bounds)
        network.traffic.bytes += sums.nbytes - total.nbytes + (group.size - 1) * total.numel() * vector.itemsize
        network.traffic.messages += 2 * (group.size - 1)

    def format_of(self, depth: int, dtype: torch.dtype, place: Place) -> StageFormat:
        network = self.network
        is_rounded = network.packed_depth is not None and depth >= network.packed_depth
        if is_rounded and self._has_sizes:
            return FourBits(self, depth, place)
        return Floats(self, depth, place, sent_dtype(dtype, FIRST_DTYPE if is_rounded else network.dtype))

    def count(self, depth: int, sent: Tensor, own: Tensor) -> None:
        others = self.teams[depth].group.size - 1
        nbytes = sent.nbytes + (others - 1) * own.nbytes
        self.network.traffic.bytes += nbytes
        self.network.traffic.inter_node_bytes += nbytes * self.network.remote_peers[depth] // max(others, 1)
        self.network.traffic.messages += 2 * others

    def state_of(self, key: str, first_block: int, blocks: int, device: torch.device) -> tuple[Tensor, Tensor]:
        """Return the errors with this key, and the sizes of their blocks."""
        assert self.sizes is not None
        if self.sizes.device != device:
            # A checkpoint may have been loaded on another device.
            self._replace_sizes(self.sizes.to(device))
        if (first_block, blocks) not in self._ranges:
            self._ranges[first_block, blocks] = self.sizes[first_block * BLOCK : (first_block + blocks) * BLOCK]
        sizes = self._ranges[first_block, blocks]
        return find_errors(self.errors, key, sizes), sizes

    def state_dict(self) -> dict[str, Any]:
        return {"sizes": self.sizes, "errors": self.errors}

    def load_state_dict(self, state: Mapping[str, Any], is_own: bool) -> None:
        """Load the state of the same slice. The errors of another rank are dropped."""
        sizes = state.get("sizes")
        self._replace_sizes(None if sizes is None else sizes.to(torch.int16, copy=True))
        errors = state.get("errors", {}) if is_own else {}
        self.errors = {key: values.bfloat16() for key, values in errors.items()}
        self._is_loaded = True


class Floats(StageFormat):
    """One piece that travels as floating-point numbers."""

    is_in_place = True
    unit = block_length = BLOCK

    def __init__(self, bucket: BucketMean, depth: int, place: Place, dtype: torch.dtype) -> None:
        super().__init__(bucket, depth, place)
        self.block_bytes = BLOCK * dtype.itemsize
        self._dtype = dtype

    def pack(self, values: Tensor) -> Tensor:
        # Values that are too large for float16 have to become infinite, so that a GradScaler lowers its scale.
        return values.to(self._dtype)

    def sum(self, own: Tensor, parts: Tensor, place: Place) -> Tensor:
        row = self._team.group.place
        if parts.is_cpu:
            return sum_of_rows([*parts[:row], own, *parts[row + 1 :]], self._team.factor)
        # Only the owner computes a value, so a GPU may add in its own order, with one launch.
        parts[row] = own
        return parts.sum(0, dtype=accumulation_dtype(parts.dtype)).mul_(self._team.factor)


class FourBits(StageFormat):
    """One piece that travels in 4 bits. The first such stage packs its values, and later ones get packed sums."""

    is_in_place = True
    block_bytes = BLOCK_BYTES

    def __init__(self, bucket: BucketMean, depth: int, place: Place) -> None:
        super().__init__(bucket, depth, place)
        self._bucket = bucket
        self._packs = depth == bucket.network.packed_depth
        self.block_length = BLOCK if self._packs else BLOCK_BYTES
        self.unit = bucket.aligned_blocks * BLOCK_BYTES

    def pack(self, values: Tensor) -> Tensor:
        if not self._packs:
            return values
        first_block = self._place.first_block
        key = key_of(VALUES, first_block)
        errors, self._sizes = self._bucket.state_of(key, first_block, count_blocks(values.numel()), values.device)
        packed, self._bucket.new_errors[key] = four_bits.pack(values, errors, self._sizes)
        return packed

    def sum(self, own: Tensor, parts: Tensor, place: Place) -> Tensor:
        key = key_of(sum_at(self._depth), place.first_block)
        errors, sizes = self._bucket.state_of(key, place.first_block, own.numel() // BLOCK_BYTES, own.device)
        parts[self._team.group.place] = own
        _, self._bucket.new_errors[key] = four_bits.add_up(parts, self._team.factor, errors, sizes, out=own)
        return own

    def apply(self, out: Tensor, own: Tensor, result: Tensor) -> None:
        if not self._packs:
            return
        self._bucket.packed_means.append((self._sizes, result))
        if self._bucket.values is not None:
            four_bits.unpack(result, self._sizes, out)
