"""Mixing in one process: buffers hold all replicas as `[n, d]`, and mixing is a sparse matrix product."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from itertools import groupby
from typing import NamedTuple

import numpy as np
import scipy.sparse as sp
import torch
from torch import Tensor

from hvd_gossip.graphs import Schedule, StaticSchedule, Topology
from hvd_gossip.graphs.families.grouped import GroupedSchedule
from hvd_gossip.graphs.topologies.cliques import Nodes
from hvd_gossip.graphs.topologies.derived import GroupMeans
from hvd_gossip.mixing.base import Buffers, Compressor, Mixer, check_exact, check_messages
from hvd_gossip.mixing.dtypes import accumulation_dtype, round_to, sent_dtype
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.mixing.kernels.compiled_mean import CompiledMeans
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.mixing.kernels.weighted_average import WeightedMean, matrix_average
from hvd_gossip.mixing.kernels.window_means import WindowMeans
from hvd_gossip.mixing.packed_means import Packed, count_packed_mean, mean_of_packed_rows
from hvd_gossip.mixing.products import matmul
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.volumes import inter_node_degrees, volume
from hvd_gossip.mixing.work import Work
from hvd_gossip.utils.accelerator import to_device

__all__ = ["ExactMeanMixer", "GroupedMixer", "MatrixMixer", "column_pieces", "mean_of_rows", "real_numbers"]

PIECE_BYTES = 1 << 22
"""Columns of so many bytes are mixed at a time: they stay in the cache, and mixing needs no second `[n, d]`."""
type Matrix = sp.csr_array | Tensor
"""W for one device and dtype."""


class Edges(NamedTuple):
    """The edges of a graph, with the slot that each one has at its receiver and at its sender."""

    slots: int
    receivers: np.ndarray
    senders: np.ndarray
    weights: np.ndarray
    in_slots: np.ndarray
    out_slots: np.ndarray


@lru_cache(maxsize=32)
def edges_by_slot(topology: Topology) -> Edges:
    """Return the edges of a graph. Each replica numbers its neighbors in ascending order."""
    coordinates = topology.coordinates()
    receivers, senders, weights = (values[coordinates[0] != coordinates[1]] for values in coordinates)

    def slots_at(own: np.ndarray, other: np.ndarray) -> np.ndarray:
        order = np.lexsort((other, own))
        firsts = np.searchsorted(own.take(order), own)
        return np.argsort(order) - firsts

    in_slots = slots_at(receivers, senders)
    return Edges(topology.degree, receivers, senders, weights, in_slots, slots_at(senders, receivers))


class MatrixMixer(Mixer):
    """A mixer of all replicas in one process: buffers are `[n, d]` and mixing is a sparse matrix product.

    `x <- W(t) x`, with W(t) of the schedule, or `x <- x + (W(t) - I) Q(x)` where exchanged values are rounded by Q.

    Traffic is that of one rank, the mean over all: what each would send if it were one, along each edge or in slices.
    `sent` has the bytes of every replica.

    Args:
        schedule: round -> graph.
        compression: the dtype that exchanged values are rounded to: torch.bfloat16, torch.float16, or None.

    Example:
        >>> from hvd_gossip.graphs import schedule
        >>> mixer, x = MatrixMixer(schedule("complete", 2)), torch.tensor([[0.0], [1.0]])
        >>> mixer.set_round(0, 0); mixer.mix([x]); x.flatten().tolist()
        [0.5, 0.5]
        >>> mixer.traffic.bytes, mixer.traffic.messages
        (4, 1)
    """

    def __init__(self, schedule: Schedule, compression: torch.dtype | None = None) -> None:
        self.schedule = schedule
        self.size = schedule.n
        self.compression = getattr(compression, "dtype", compression)  # of hvd.Compression
        self.traffic = Traffic()
        self.sent, self._messages = np.zeros(self.size, np.int64), np.zeros(self.size, np.int64)
        self._neighbors = 0
        self._nodes: Nodes = ()
        self._topology: Topology | None = None
        self._matrices: dict[tuple[torch.device, torch.dtype], Matrix] = {}

    def place_on(self, nodes: Nodes) -> None:
        """Count the traffic of replicas on these nodes, instead of one replica on each node.

        :meta private:
        """
        self._nodes = nodes

    def set_round(self, round: int, epoch: int) -> None:
        with self.traffic.timed():
            self._use(self.schedule(round, epoch))

    def _use(self, topology: Topology) -> None:
        if topology is not self._topology:
            self._topology = topology
            self._matrices = {}

    def mix(self, buffers: Buffers) -> None:
        with self.traffic.timed():
            for buffer in buffers:
                self._mix_buffer(buffer)
        self.count_mix(buffers)

    def count_mix(self, buffers: Buffers) -> None:
        """Add what the replicas send to mix these buffers in this round."""
        for index, buffer in enumerate(buffers):
            sent = volume(self._topology, real_numbers(buffer[0]), buffer.dtype, self.compression, self._nodes)
            self._add(sent.bytes, sent.messages, int(sent.neighbors.sum()) if index == 0 else 0)
            self.traffic.inter_node_bytes += round(sent.inter_node_bytes.mean())

    def allreduce_mean(self, buffers: Buffers) -> None:
        with self.traffic.timed():
            mean_of_rows(buffers)
        if self.size > 1:
            for buffer in buffers:
                traffic = Traffic()
                traffic.count_allreduce(buffer[0], self.size)
                self._add(traffic.bytes, traffic.messages)
                self.traffic.allreduce_bytes += traffic.allreduce_bytes

    def start_packed(self, packed: Packed, in_background: bool = False) -> Work:
        with self.traffic.timed():
            means = mean_of_packed_rows(packed)
        traffic = Traffic()
        count_packed_mean(traffic, packed, self.size, self._nodes)
        self.traffic.inter_node_bytes += traffic.inter_node_bytes
        self._add(traffic.bytes, traffic.messages)
        return Work(packed.vectors, means)

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        check_exact(self.compression)
        with self.traffic.timed():
            decoded, sizes = [], []
            for index, buffer in enumerate(buffers):
                # Compressors work in main memory.
                sent = torch.empty_like(buffer, device="cpu")
                for x, out in zip(buffer.cpu(), sent, strict=True):
                    compressor.decode(payload := compressor.encode(x, seed + index), out, seed + index)
                decoded.append(sent.to(buffer.device))
                sizes.append(len(payload))
            mixed = [self._product(sent.to(accumulation_dtype(sent.dtype))) for sent in decoded]
        self._count(sizes)
        return decoded, mixed

    def neighbor_allgather(self, buffers: Buffers) -> list[Tensor]:
        check_messages(buffers, (self.size,))
        edges = self._edges()
        received = [buffer[:, None].repeat(1, edges.slots, 1) for buffer in buffers]
        for rows, buffer in zip(received, buffers, strict=True):
            rows[edges.receivers, edges.in_slots] = buffer[edges.senders]
        self._count_slots(buffers)
        return received

    def neighbor_alltoall(self, messages: Buffers) -> list[Tensor]:
        edges = self._edges()
        check_messages(messages, (self.size, edges.slots))
        received = list(map(torch.zeros_like, messages))
        for rows, message in zip(received, messages, strict=True):
            rows[edges.receivers, edges.in_slots] = message[edges.senders, edges.out_slots]
        self._count_slots(messages)
        return received

    def neighbor_weights(self) -> Tensor:
        edges = self._edges()
        weights = np.zeros((self.size, edges.slots, 1))
        weights[edges.receivers, edges.in_slots, 0] = edges.weights
        return torch.from_numpy(weights)

    def _edges(self) -> Edges:
        assert self._topology is not None
        return edges_by_slot(self._topology)

    def _count_slots(self, messages: Buffers) -> None:
        check_exact(self.compression)
        self._count([message.shape[-1] * message.itemsize for message in messages])

    def self_weight(self) -> Tensor:
        assert self._topology is not None
        return torch.from_numpy(self._topology.matrix().diagonal()[:, None].copy())

    def _product(self, x: Tensor) -> Tensor:
        """Return `W(t) x` for x in float32 or better."""
        assert self._topology is not None
        if (key := (x.device, x.dtype)) not in self._matrices:
            self._matrices[key] = weights_matrix(self._topology, *key)
        matrix = self._matrices[key]
        return matmul(matrix, x) if isinstance(matrix, Tensor) else torch.from_numpy(matrix @ x.numpy())

    def _mix_buffer(self, buffer: Tensor) -> None:
        assert self._topology is not None
        if isinstance(self._topology, GroupMeans):
            self._mix_groups(self._topology, buffer)
            return
        sent = sent_dtype(buffer.dtype, self.compression)
        # The rounding errors of a running mean would decide the ties of 16-bit numbers.
        is_compiled = compiled_mean.can_average(buffer, sent) and buffer.itemsize > 2
        if is_compiled and self._topology.lattice:
            windows = WindowMeans(self._topology.lattice, 0, self.size)
            share_columns(partial(mix_windows, windows, sent), buffer)
        elif is_compiled and sent == buffer.dtype and (means := matrix_average(self._topology, None).compiled()):
            share_columns(partial(mix_rows, means), buffer)
        else:
            for piece in column_pieces(buffer):
                self._mix_piece(piece)

    def _mix_groups(self, topology: GroupMeans, buffer: Tensor) -> None:
        """Mix as ranks do: the mean of each group first, and then the groups."""
        groups = [[buffer[i] for i in np.flatnonzero(topology.groups == a)] for a in range(topology.between.n)]
        means, between = buffer.new_empty(len(groups), buffer.shape[1]), StaticSchedule(topology.between)
        for mean, members in zip(means, groups, strict=True):
            WeightedMean([1 / len(members)] * len(members)).compute(mean, members)
        mixer = MatrixMixer(between, self.compression)
        mixer.set_round(0, 0)
        mixer._mix_buffer(means)
        torch.index_select(means, 0, torch.from_numpy(topology.groups).to(buffer.device), out=buffer)

    def _mix_piece(self, piece: Tensor) -> None:
        dtype, compressed = accumulation_dtype(piece.dtype), sent_dtype(piece.dtype, self.compression)
        if compressed == piece.dtype.to_real():
            piece.copy_(self._product(piece.to(dtype)))
        else:
            rounded = round_to(piece, compressed).to(dtype)
            piece.copy_(piece.to(dtype) + subtract(self._product(rounded), rounded))

    def _count(self, sizes: list[int]) -> None:
        """Add that each out-neighbor received vectors of so many bytes."""
        assert self._topology is not None
        degrees = self._topology.degrees()[1]
        self._add(sum(sizes) * degrees, sum(size > 0 for size in sizes) * degrees, int(degrees.sum()))
        self.traffic.inter_node_bytes += round(sum(sizes) * inter_node_degrees(self._topology, self._nodes).mean())

    def _add(self, size: int | np.ndarray, messages: int | np.ndarray, neighbors: int = 0) -> None:
        """Add what each replica sent, and to how many neighbors all together."""
        self.sent += size
        self._messages += messages
        self._neighbors += neighbors
        traffic = self.traffic
        traffic.bytes, traffic.messages = int(self.sent.sum()) // self.size, int(self._messages.sum()) // self.size
        traffic.neighbors = self._neighbors // self.size


class ExactMeanMixer(Mixer):
    """The mixer of centralized algorithms: `x <- 11^T/n x` in every round, without the n^2 weights of that matrix.

    Args:
        size: the number of replicas.

    Example:
        >>> mixer, x = ExactMeanMixer(4), torch.tensor([[0.0], [1.0], [2.0], [5.0]])
        >>> mixer.mix([x]); x.flatten().tolist()
        [2.0, 2.0, 2.0, 2.0]
    """

    def __init__(self, size: int) -> None:
        self.size, self.traffic = size, Traffic()

    def set_round(self, round: int, epoch: int) -> None:
        """Do nothing: every round is alike."""

    def mix(self, buffers: Buffers) -> None:
        with self.traffic.timed():
            mean_of_rows(buffers)
        for buffer in buffers if self.size > 1 else ():
            self.traffic.count_allreduce(buffer[0], self.size)

    def allreduce_mean(self, buffers: Buffers) -> None:
        self.mix(buffers)


def share_columns(mix: Callable[[Sequence[Tensor]], None], buffer: Tensor) -> None:
    """Let threads mix some pieces of a buffer each. Compiled functions release the interpreter's lock."""
    pieces = column_pieces(buffer)
    count = min(torch.get_num_threads(), len(pieces))
    if count <= 1:
        mix(pieces)
        return
    with ThreadPoolExecutor(count) as threads:
        list(threads.map(lambda first: mix(pieces[first::count]), range(count)))


def mix_windows(windows: WindowMeans, sent: torch.dtype, pieces: Sequence[Tensor]) -> None:
    """Do what `mix_rows` does for a dense lattice, whose exchanged values are rounded to `sent`."""
    for piece in pieces:
        windows.mix(piece, sent)


def mix_rows(means: CompiledMeans, pieces: Sequence[Tensor]) -> None:
    """Replace x by `W x` as ranks compute it, bit for bit, for some columns after others."""
    space = torch.empty_like(pieces[0], memory_format=torch.contiguous_format)
    for piece in pieces:
        mixed = space[:, : piece.shape[1]]
        means.compute_rows(mixed, piece)
        piece.copy_(mixed)


def mean_of_rows(buffers: Buffers) -> None:
    """Replace x by `11^T/n x` for each buffer `[n, d]`, summed in float32 or better."""
    for buffer in buffers:
        for piece in column_pieces(buffer):
            piece.copy_(piece.to(accumulation_dtype(piece.dtype)).mean(dim=0, keepdim=True).expand_as(piece))


def column_pieces(buffer: Tensor) -> tuple[Tensor, ...]:
    """Return views of a buffer `[n, d]`, some columns each."""
    width = PIECE_BYTES // (buffer.element_size() * len(buffer)) if buffer.device.type == "cpu" else 1 << 14
    return buffer.split(max(64, width), dim=1)


def real_numbers(x: Tensor) -> int:
    """Return how many real numbers a tensor holds."""
    return x.numel() * (2 if x.is_complex() else 1)


def weights_matrix(topology: Topology, device: torch.device, dtype: torch.dtype) -> Matrix:
    """Return W by rows: as torch's matrix, or as scipy's for a CPU without MKL."""
    matrix = topology.matrix()
    if device.type == "cpu" and not torch.backends.mkl.is_available():
        return matrix.astype(torch.empty(0, dtype=dtype.to_real(), device="cpu").numpy().dtype)
    if device.type == "cpu":
        return csr_matrix(matrix).to(dtype)
    # Copying the sparse tensor itself would wait for the GPU, with a random graph in every step.
    entries = coordinate_matrix(topology)
    indices = to_device(entries.indices(), device)
    weights = to_device(entries.values().to(dtype), device)
    shape = entries.shape
    return torch.sparse_coo_tensor(indices, weights, shape, device=device, check_invariants=False, is_coalesced=True)


def csr_matrix(matrix: sp.csr_array) -> Tensor:
    """Return a sparse matrix of scipy's as torch's, row by row."""
    starts, columns, weights = (torch.from_numpy(part) for part in (matrix.indptr, matrix.indices, matrix.data))
    with warnings.catch_warnings():
        # torch warns once that this layout may still change.
        warnings.simplefilter("ignore", UserWarning)
        return torch.sparse_csr_tensor(starts, columns, weights, matrix.shape, device="cpu")


def coordinate_matrix(topology: Topology) -> Tensor:
    """Return W as a sparse float64 torch tensor of shape [n, n]."""
    matrix = topology.matrix().tocoo()
    coordinates = np.stack(matrix.coords, dtype=np.int64)
    indices = torch.from_numpy(coordinates)
    weights = torch.from_numpy(matrix.data)
    # The columns of a row need not be sorted, as those of a transposed matrix are not.
    return torch.sparse_coo_tensor(indices, weights, matrix.shape, check_invariants=True, device="cpu").coalesce()


class GroupedMixer(Mixer):
    """Groups of replicas, one after the other: `x_i <- sum_b W[a, b](t) mean_b` for a replica i of group a.

    For groups of g replicas this is `X <- (W(t) (x) 11^T/g) X`. `MatrixMixer` computes the same on `GroupMeans`, and
    counts the traffic here, but it rounds the means of groups differently.

    Args:
        schedule: round -> graph of groups.
        sizes: the number of replicas of each group.
        compression: the dtype that values exchanged between groups are rounded to, or None.

    Example:
        >>> import torch
        >>> from hvd_gossip.graphs import schedule
        >>> mixer, x = GroupedMixer(schedule("complete", 2), [2, 2]), torch.tensor([[0.0], [2.0], [4.0], [6.0]])
        >>> mixer.set_round(0, 0); mixer.mix([x]); x.flatten().tolist()
        [3.0, 3.0, 3.0, 3.0]

    Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020),
    arXiv:2002.01119 (super-learners).
    """

    def __init__(self, schedule: Schedule, sizes: Sequence[int], compression: torch.dtype | None = None) -> None:
        self.schedule = schedule
        self.size = sum(sizes)
        self._groups = MatrixMixer(schedule, compression)
        self._replicas = MatrixMixer(GroupedSchedule(schedule, sizes), compression)
        self.traffic = self._replicas.traffic
        # Groups of the same size that follow each other are averaged at once.
        self._blocks = [(len(list(groups)), size) for size, groups in groupby(sizes)]

    def place_on(self, nodes: Nodes) -> None:
        """As in `MatrixMixer`.

        :meta private:
        """
        self._replicas.place_on(nodes)

    def set_round(self, round: int, epoch: int) -> None:
        self._groups.set_round(round, epoch)
        self._replicas.set_round(round, epoch)

    def mix(self, buffers: Buffers) -> None:
        with self.traffic.timed():
            for buffer in buffers:
                for piece in column_pieces(buffer):
                    self._mix_piece(piece)
        self._replicas.count_mix(buffers)

    def allreduce_mean(self, buffers: Buffers) -> None:
        self._replicas.allreduce_mean(buffers)

    def start_packed(self, packed: Packed, in_background: bool = False) -> Work:
        return self._replicas.start_packed(packed)

    def _mix_piece(self, piece: Tensor) -> None:
        """Mix some columns of all replicas, `[n, columns]`."""
        rows = piece.split([count * size for count, size in self._blocks])
        blocks = [block.unflatten(0, shape) for block, shape in zip(rows, self._blocks, strict=True)]
        means = torch.cat([block.to(accumulation_dtype(piece.dtype)).mean(dim=1) for block in blocks]).to(piece.dtype)
        self._groups._mix_buffer(means)
        for block, mixed in zip(blocks, means.split([count for count, _ in self._blocks]), strict=True):
            block.copy_(mixed[:, None].expand_as(block))
