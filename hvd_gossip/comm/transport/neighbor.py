"""The weighted average of one flat vector with the neighbors of a graph, chunk by chunk.

`x_i <- W[i, i] x_i + sum_j W[i, j] x_j`

Values of remote neighbors arrive by a neighborhood collective; those of neighbors on the same node can be read from
shared memory instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hvd_gossip.comm.transport.chunks import CHUNK_BYTES, MIN_CHUNK_BYTES
from hvd_gossip.comm.transport.exchange import NeighborExchange
from hvd_gossip.comm.transport.staging import Staging, is_mpi_accessible
from hvd_gossip.graphs import Row
from hvd_gossip.mixing.dtypes import as_real, round_to, sent_dtype
from hvd_gossip.mixing.kernels.weighted_average import WeightedAverage

if TYPE_CHECKING:
    from mpi4py.MPI import Distgraphcomm

__all__ = ["NeighborAverage", "check_buffer", "split"]


class NeighborAverage:
    """Averages vectors with those of the neighbors; the next chunk travels while the last one is added.

    Args:
        chunk_bytes: at most so many bytes go to one neighbor in one call.
        compression: the dtype that exchanged values are rounded to, or None.

    Memory: 2 MiB for each neighbor that sends messages, whatever the size of the vector.
    """

    def __init__(self, chunk_bytes: int = CHUNK_BYTES, compression: torch.dtype | None = None) -> None:
        if chunk_bytes < MIN_CHUNK_BYTES:
            raise ValueError(
                f"got chunk_bytes = {chunk_bytes}, expected at least {MIN_CHUNK_BYTES} (one complex number)"
            )
        self.chunk_bytes, self.compression = chunk_bytes, compression
        self._exchange, self._staging = NeighborExchange(), Staging()

    @property
    def waited(self) -> float:
        """Seconds spent waiting for messages so far."""
        return self._exchange.waited

    def average(
        self,
        graph: Distgraphcomm | None,
        row: Row,
        buffer: Tensor,
        out: Tensor | None = None,
        shared: Mapping[int, Tensor] | None = None,
        on_progress: Callable[[int], None] = lambda length: None,
    ) -> int:
        """Write `out <- W x` for this rank's row; return how many messages each remote neighbor was sent.

        Args:
            graph: the communicator whose neighbors are those of `row` that are not in `shared`, in the same order; None
                where there is none on any rank.
            row: weights of this rank.
            buffer: x, one-dimensional, contiguous, any floating or complex dtype; sums are taken in float32 or better.
            out: where the result goes, another vector like x (default: x itself).
            shared: vectors of neighbors in shared memory, by rank.
            on_progress: called with the number of values of `out` that are ready, after each chunk.

        Raises:
            ValueError: the buffer is not a contiguous vector of floating-point numbers.
        """
        check_buffer(buffer)
        if not is_mpi_accessible(buffer):
            with self._staging.staged(buffer, out) as values:
                messages = self.average(graph, row, values)
            on_progress(len(buffer))
            return messages
        shared = shared or {}
        dtype = sent_dtype(buffer.dtype, self.compression)
        length = max(1, self.chunk_bytes // dtype.itemsize)
        chunks, results = (split(vector, length) for vector in (buffer, buffer if out is None else out))
        shared_chunks = {rank: split(vector, length) for rank, vector in shared.items()}
        arrivals: Iterable[Iterable[Tensor]] = ((),) * len(chunks)
        if graph:
            arrivals = self._exchange.exchange(graph, len(row.sources) - len(shared), chunks, dtype)
        weighted, sources = WeightedAverage(row, dtype), row.sources.tolist()
        for index, received in enumerate(arrivals):
            # A graph communicator yields its neighbors in the order of the row, without those in shared memory.
            remote = iter(received)
            parts = [round_to(shared_chunks[j][index], dtype) if j in shared else next(remote) for j in sources]
            weighted.compute(results[index], chunks[index], parts)
            on_progress((index + 1) * length // (2 if buffer.is_complex() else 1))
        return len(chunks)


def split(vector: Tensor, length: int) -> Sequence[Tensor]:
    """Return a vector in chunks of so many numbers; of a complex one, real and imaginary parts in turn."""
    values = as_real(vector)
    if values.numel() > length:
        return values.split(length)
    return (values,) if values.numel() else ()


def check_buffer(buffer: Tensor) -> None:
    """Check that a buffer can be averaged in place.

    Raises:
        ValueError: the buffer is not a contiguous vector of floating-point numbers.
    """
    if buffer.dim() != 1 or not buffer.is_contiguous() or not (buffer.is_floating_point() or buffer.is_complex()):
        raise ValueError(
            f"got a buffer of shape {tuple(buffer.shape)}, {buffer.dtype}: expected a contiguous vector of floats"
        )
