"""Exchanges in which an algorithm sees the message of each neighbor, instead of their weighted mean."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.transport.backend import Slices
from hvd_gossip.comm.transport.batches import messages
from hvd_gossip.comm.transport.dist_graph import DistGraphs, sending_order
from hvd_gossip.comm.transport.mpi_backend import ChunkedBackend
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.graphs import Row, Topology
from hvd_gossip.mixing.base import Compressor
from hvd_gossip.mixing.dtypes import accumulation_dtype

__all__ = ["SlotExchange", "compressed_average"]

ROW_ALIGNMENT = 16
"""So many values of any dtype fill a multiple of 16 bytes. NCCL copies messages that begin elsewhere byte by byte."""


class SlotExchange:
    """Carries such messages by a neighborhood all-to-all, or by one batch of torch.distributed.

    Args:
        graphs: Has the communicators.
        group: Carries the messages, or None for MPI.
        chunk_bytes: The largest message of MPI.
    """

    def __init__(self, graphs: DistGraphs, group: TorchGroup | None, chunk_bytes: int) -> None:
        self._graphs = graphs
        self._group = group
        self._backend = ChunkedBackend(chunk_bytes, graphs.world.latency)

    def exchange(self, topology: Topology, row: Row, message: Tensor) -> Tensor:
        """Send a vector to all destinations, or each row of a matrix to one. Return a row for each slot."""
        length = message.shape[-1]
        values = message.to(self._group.device if self._group else "cpu").contiguous()
        padding = -length % ROW_ALIGNMENT if self._group else 0
        if padding and message.ndim > 1:
            values = torch.nn.functional.pad(values, (0, padding))
        stride = length + padding
        result = values.new_zeros(topology.degree, stride)
        destinations = sending_order(row.destinations.tolist(), self._graphs.world.rank)
        slots = np.searchsorted(row.destinations, destinations) * (message.ndim > 1)
        sent = Slices(values, (slots * stride).tolist(), [length] * len(slots))
        received = Slices(result, [slot * stride for slot in range(len(row.sources))], [length] * len(row.sources))
        if self._group:
            sources = row.sources.tolist()
            self._group.batch(messages(destinations, sent), messages(sources, received), topology.short_fingerprint)()
        else:
            self._backend.start(self._graphs[topology], sent, received, longest=length)()
        return result[:, :length].to(message.device).contiguous()


def compressed_average(
    row: Row, x: Tensor, payload: Tensor, received: Tensor, compressor: Compressor, seed: int
) -> tuple[Tensor, Tensor]:
    """Return C(x), and `sum_j W[i, j] C(x_j)` in float32 or better, given the payloads of x and of the neighbors."""
    own = compressor.decode(payload, torch.empty_like(x, device="cpu"), seed)
    # A rank averages its own vector as the neighbors decode it: what is left out is left out everywhere.
    average = own.to(accumulation_dtype(x.dtype)) * row.self_weight
    decoded = torch.empty_like(own)
    for weight, other in zip(row.source_weights.tolist(), received, strict=False):
        average.add_(compressor.decode(other, decoded, seed).to(average.dtype), alpha=weight)
    return own, average
