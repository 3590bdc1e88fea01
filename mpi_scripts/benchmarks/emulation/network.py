"""The links of a cluster as CUDA streams, and a process group whose transfers hold them.

All ranks are assumed to do what rank 0 does. So whatever this rank receives is a copy of something that it sends, and a
sum is left as this rank's part. The values are finite and well-formed, but they do not train a model.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import cache

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

NVLINK_GBITS = 3600.0
"""What an H100 or H200 can send to the other GPUs of its node."""
LATENCY_SECONDS = 30e-6
"""The latency of a transfer of NCCL, and of each hop of a control message."""
CALIBRATION_CYCLES = 50_000_000


class Link:
    """One direction of a connection. Its transfers run one after the other.

    Attributes:
        gbits: The bandwidth in Gbit/s.
        nbytes: The bytes that have crossed it.
        stream: The stream that its transfers hold, or None on a CPU.
    """

    def __init__(self, device: torch.device) -> None:
        self.gbits = NVLINK_GBITS
        self.nbytes = 0.0
        self.stream = torch.cuda.Stream(device, priority=-1) if device.type == "cuda" else None

    def seconds(self, nbytes: float) -> float:
        """Return the time for which this many bytes occupy the link."""
        return 8 * nbytes / (1e9 * self.gbits)


class Transfer(dist.Work):
    """An operation that has been enqueued on a link. As with NCCL, `wait` holds up only the current stream."""

    def __init__(self, results: list[Tensor], kept: object, stream: torch.cuda.Stream | None) -> None:
        super().__init__()
        self._results = results
        self._kept = kept
        self._stream = stream
        self._end = stream.record_event() if stream else None

    def wait(self, timeout: object = None) -> bool:
        if self._end:
            self._end.wait()
        return True

    def is_completed(self) -> bool:
        return self._end is None or self._end.query()

    def get_future(self) -> Future[list[Tensor]]:
        future: Future[list[Tensor]] = Future(devices=[self._stream.device] if self._stream else None)
        if self._stream is None:
            future.set_result(self._results)
            return future
        # A future remembers the end of the stream that is current when it gets its result.
        with self._stream:
            future.set_result(self._results)
        return future


class Cluster:
    """Nodes with the same number of GPUs. Ranks are numbered node by node.

    Attributes:
        network: The connection of rank 0's node, which all of its GPUs share.
        nvlink: The connection of rank 0 to the other GPUs of its node.
        transfers: The number of operations so far.
    """

    def __init__(self, nodes: int, gpus_per_node: int, device: torch.device) -> None:
        self.nodes = nodes
        self.gpus_per_node = gpus_per_node
        self.size = nodes * gpus_per_node
        self.device = device
        self.network = Link(device)
        self.nvlink = Link(device)
        self.transfers = 0
        self._cycles_per_second = measure_clock() if device.type == "cuda" else 0.0

    def transfer(
        self,
        network_bytes: float,
        nvlink_bytes: float,
        results: list[Tensor],
        sent: Sequence[Tensor] = (),
        received: Sequence[Tensor] = (),
    ) -> Transfer:
        """Start an operation that uses both links at once. It follows the current stream; a CPU sleeps instead."""
        self.transfers += 1
        self.network.nbytes += network_bytes
        self.nvlink.nbytes += nvlink_bytes
        seconds = LATENCY_SECONDS + max(self.network.seconds(network_bytes), self.nvlink.seconds(nvlink_bytes))
        stream = self.network.stream if network_bytes else self.nvlink.stream
        if stream is None:
            time.sleep(seconds)
            fill(received, sent)
            return Transfer(results, None, None)
        # Naming the device, and switching streams without a context manager, save the host most of its time.
        current = torch.cuda.current_stream(self.device.index)
        stream.wait_stream(current)
        torch.cuda.set_stream(stream)
        torch.cuda._sleep(int(seconds * self._cycles_per_second))
        fill(received, sent)
        torch.cuda.set_stream(current)
        return Transfer(results, (sent, received), stream)


def measure_clock() -> float:
    """Return the GPU's cycles per second. The first trials wake it up."""
    start = torch.cuda.Event(enable_timing=True)
    end = torch.cuda.Event(enable_timing=True)
    for _ in range(4):
        start.record()
        torch.cuda._sleep(CALIBRATION_CYCLES)
        end.record()
        end.synchronize()
    return 1000 * CALIBRATION_CYCLES / start.elapsed_time(end)


def fill(received: Sequence[Tensor], sent: Sequence[Tensor]) -> None:
    """Fill vectors with copies of a sent one. Messages consist of whole blocks, so packed values stay well-formed."""
    targets = [vector for vector in received if vector.numel()]
    if not targets:
        return
    source = next((vector for vector in sent if vector.numel()), None)
    if source is None:
        torch._foreach_zero_(targets)
        return
    length = source.numel()
    parts = [part for vector in targets for part in (vector.split(length) if vector.numel() > length else [vector])]
    torch._foreach_copy_(parts, [source if part.numel() == length else source[: part.numel()] for part in parts])


@cache
def crossings(destinations: tuple[int, ...], sources: tuple[int, ...], size: int, gpus_per_node: int) -> list[int]:
    """Return for each message of rank 0 how many ranks of its node send the corresponding message to another node.

    In a ring or an exponential graph, each rank sends the same distances ahead. Any other exchange is taken for one
    within a group, whose members have equally many peers on other nodes.
    """
    if {-source % size for source in sources} != set(destinations):
        return [gpus_per_node * (peer >= gpus_per_node) for peer in destinations]
    return [sum((rank + peer) % size >= gpus_per_node for rank in range(gpus_per_node)) for peer in destinations]


class Group(dist.ProcessGroup):
    """A process group with the operations that DDP, its hooks and this package use. Rank 0 is its first member."""

    def __init__(self, cluster: Cluster, members: Sequence[int]) -> None:
        super().__init__(0, len(members))
        self._cluster = cluster
        self._members = tuple(members)
        self._sends: list[tuple[int, Tensor]] = []
        self._receives: list[tuple[int, Tensor]] = []
        local = sum(member < cluster.gpus_per_node for member in members)
        nodes = len(members) // local
        self._nvlink_part = (local - 1) / local
        # The other ranks of the node use its connection too, in groups of their own.
        self._network_part = (nodes - 1) / nodes * cluster.gpus_per_node / local

    def getBackendName(self) -> str:
        return "nccl"

    def rank(self) -> int:
        return 0

    def size(self) -> int:
        return len(self._members)

    def shutdown(self) -> None:
        """Do nothing, since there are no connections."""

    def _ring(self, nbytes: int, results: list[Tensor], *vectors: Sequence[Tensor]) -> Transfer:
        """Start a reduce-scatter or an allgather of this many bytes, with the least traffic between nodes."""
        return self._cluster.transfer(nbytes * self._network_part, nbytes * self._nvlink_part, results, *vectors)

    def allreduce(self, tensors: list[Tensor], options: object = None) -> Transfer:
        return self._ring(2 * tensors[0].nbytes, tensors)

    def broadcast(self, tensors: list[Tensor], options: object = None) -> Transfer:
        return self._ring(tensors[0].nbytes, tensors)

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], options: object = None) -> Transfer:
        return self._ring(sum(part.nbytes for part in inputs[0]), outputs)

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], options: object = None) -> Transfer:
        return self._ring(sum(part.nbytes for part in outputs[0]), outputs[0], inputs, outputs[0][1:])

    def _reduce_scatter_base(self, own: Tensor, vector: Tensor, options: object = None) -> Transfer:
        return self._ring(vector.nbytes, [own])

    def _allgather_base(self, vector: Tensor, own: Tensor, options: object = None) -> Transfer:
        return self._ring(vector.nbytes, [vector])

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], options: object = None) -> Transfer:
        peers = self._members[1:]
        return self._exchange(peers, inputs[1:], peers, outputs[1:])

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> None:
        self._sends.append((self._members[peer], tensors[0]))

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> None:
        self._receives.append((self._members[peer], tensors[0]))

    def _start_coalescing(self, device: torch.device) -> None:
        self._sends = []
        self._receives = []

    def _end_coalescing(self, device: torch.device) -> Transfer:
        destinations = tuple(peer for peer, _ in self._sends)
        sources = tuple(peer for peer, _ in self._receives)
        sent = [vector for _, vector in self._sends]
        received = [vector for _, vector in self._receives]
        self._start_coalescing(device)
        return self._exchange(destinations, sent, sources, received)

    def _exchange(
        self, destinations: tuple[int, ...], sent: list[Tensor], sources: tuple[int, ...], received: list[Tensor]
    ) -> Transfer:
        # Slices may be uneven, so the busier direction of each link counts.
        outgoing = self._count_bytes(destinations, sources, sent)
        incoming = self._count_bytes(sources, destinations, received)
        network_bytes, nvlink_bytes = map(max, outgoing, incoming)
        return self._cluster.transfer(network_bytes, nvlink_bytes, received, sent, received)

    def _count_bytes(self, peers: tuple[int, ...], others: tuple[int, ...], vectors: list[Tensor]) -> tuple[int, int]:
        """Return the bytes on both links in one direction. `others` are the peers of the opposite direction."""
        gpus_per_node = self._cluster.gpus_per_node
        network_bytes = 0
        nvlink_bytes = 0
        for vector, count in zip(vectors, crossings(peers, others, self._cluster.size, gpus_per_node), strict=True):
            network_bytes += vector.nbytes * count
            nvlink_bytes += vector.nbytes * (count < gpus_per_node)
        return network_bytes, nvlink_bytes
