"""The rows of a dense lattice for consecutive replicas, with work that does not grow with the number of neighbors.

Each row is the mean of a window of k + 1 replicas. Every (k + 1)-th replica is a *pivot*, so each window holds exactly
one. Running means are taken from each pivot in both directions, and a window combines one mean from either side.

Nothing is subtracted from a sum, so a value never reaches a window that does not hold it, and equal values stay as they
are. The pivots depend on the lattice alone, so a row has the same bits whoever computes it.

Source: van Herk, A fast algorithm for local minimum and maximum filters on rectangular and octagonal kernels (1992),
doi:10.1016/0167-8655(92)90069-C.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.graphs.topologies.lattices import Lattice
from hvd_gossip.mixing.dtypes import accumulation_dtype, round_to
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.mixing.kernels.compiled_mean import BLOCK_BYTES, NAMES, addresses, row_addresses
from hvd_gossip.mixing.kernels.segments import GPU_DTYPES, Kernels
from hvd_gossip.mixing.kernels.updates import lerp, subtract

__all__ = ["WindowMeans"]

PIECE_LENGTH = 1 << 14
"""Without compiled functions, this many values of each vector are averaged at a time."""


class WindowMeans:
    """Computes some consecutive rows of a lattice.

    Args:
        lattice: W.
        first: the first row.
        rows: the number of rows.

    Attributes:
        sources: the replicas that these rows read, in their order on the ring. Some occur twice if the ring closes.
        pivot: the index of the first pivot among them.
    """

    def __init__(self, lattice: Lattice, first: int, rows: int) -> None:
        self.lattice = lattice
        self.rows = rows
        self.sources = np.arange(first - lattice.before, first + rows + lattice.after) % lattice.n
        self.pivot = (lattice.before - first) % (lattice.k + 1)

    def compute(self, terms: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the rows as a matrix of `dtype`. For terms that were rounded, return the corrections instead.

        Args:
            terms: a matrix with a contiguous row for each of the `sources`, or for each replica if all rows are asked.
            dtype: the real dtype of the replicas' vectors.
        """
        is_correction = terms.dtype != dtype
        order = self.sources if len(terms) == self.rows else np.arange(len(terms))
        if dtype in GPU_DTYPES and (kernels := KERNELS.triton(terms.device, terms.dtype)):
            return kernels.window_means(self, terms, int(order[0]), is_correction).to(dtype)
        results = terms.new_empty(self.rows, terms.shape[1], dtype=dtype)
        if compiled_mean.can_average(results, terms.dtype):
            name = f"{'window_corrections_as' if is_correction else 'windows'}_{NAMES[terms.dtype]}"
            self._bind(name, row_addresses(results).tobytes(), row_addresses(terms)[order].tobytes(), terms.shape[1])()
        else:
            vectors = terms.unbind()
            self._compute_by_torch(results, [vectors[index] for index in order.tolist()])
        return results

    def prepare(self, outs: Sequence[Tensor], terms: Sequence[Tensor], sent: torch.dtype) -> Callable[[], object]:
        """Return a function that writes the rows, with the bits that an exchange of slices would give.

        Args:
            outs: a contiguous vector for each row, which may be one of the terms.
            terms: a vector for each of the `sources`. All vectors have to stay where they are.
            sent: the dtype that the terms count as rounded to.
        """
        if not compiled_mean.can_average(outs[0], sent):
            return partial(self._write_by_torch, outs, terms, sent)
        return self._bind(name_in_memory(outs[0].dtype, sent), addresses(outs), addresses(terms), len(outs[0]))

    def _write_by_torch(self, outs: Sequence[Tensor], terms: Sequence[Tensor], sent: torch.dtype) -> None:
        dtype = outs[0].dtype
        owns = terms[self.lattice.before : self.lattice.before + self.rows]
        for begin in range(0, len(outs[0]), PIECE_LENGTH):
            at = slice(begin, begin + PIECE_LENGTH)
            results = self.compute(torch.stack([round_to(term[at], sent) for term in terms]), dtype)
            for out, own, result in zip(outs, owns, results, strict=True):
                out[at] = result if sent == dtype else own[at] + result

    def mix(self, x: Tensor, sent: torch.dtype) -> None:
        """Do what `prepare` describes in place, by the compiled functions, for a matrix with a row for each replica."""
        rows = row_addresses(x)
        self._bind(name_in_memory(x.dtype, sent), rows.tobytes(), rows[self.sources].tobytes(), x.shape[1])()

    def _bind(self, name: str, outs: bytes, terms: bytes, length: int) -> Callable[[], object]:
        function = getattr(compiled_mean.library(), name)
        shape = map(ctypes.c_int64, (self.rows, self.lattice.k, self.lattice.before, self.pivot))
        share = ctypes.c_double(self.lattice.share)
        space = np.empty(self.rows * BLOCK_BYTES // 8).ctypes
        return partial(function, outs, terms, *shape, share, ctypes.c_size_t(length), space)

    def _compute_by_torch(self, results: Tensor, terms: Sequence[Tensor]) -> None:
        k = self.lattice.k
        wide = accumulation_dtype(results.dtype)
        means = results if results.dtype == wide else torch.empty_like(results, dtype=wide)
        for pivot in range(self.pivot, len(terms), k + 1):
            preceding = terms[max(0, pivot - k) : pivot][::-1]
            for taken, running in enumerate(running_means(preceding, wide), 1):
                if pivot - taken < self.rows:
                    means[pivot - taken].copy_(running)
            for taken, running in enumerate(running_means(terms[pivot : pivot + k + 1], wide), 1):
                row = pivot + taken - 1 - k
                if taken == k + 1:
                    means[row].copy_(running)
                elif row >= 0:
                    lerp(means[row], running, taken / (k + 1), out=means[row])
        is_correction = terms[0].dtype != results.dtype
        if is_correction or self.lattice.share != 1:
            for mean, own in zip(means, terms[self.lattice.before :], strict=False):
                subtract(mean, own.to(wide), out=mean).mul_(self.lattice.share)
                if not is_correction:
                    mean.add_(own)
        if means is not results:
            results.copy_(means)


def running_means(terms: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Tensor]:
    """Yield the mean of the first term, of the first two terms, and so on."""
    mean = None
    for taken, term in enumerate(terms, 1):
        mean = term.to(dtype) if mean is None else lerp(mean, term.to(dtype), 1 / taken)
        yield mean


def name_in_memory(dtype: torch.dtype, sent: torch.dtype) -> str:
    """Return the name of the compiled function for terms that have not been rounded yet."""
    return f"windows_{NAMES[dtype]}" if sent == dtype else f"windows_as_{NAMES[sent]}"


@torch.no_grad()
def example(device: torch.device, dtype: torch.dtype = torch.float32) -> list[Tensor]:
    # The means of five multiples of 60 are whole numbers, so the results agree however they were rounded.
    terms = torch.arange(9 * 1500, dtype=torch.float32, device="cpu").view(9, -1) % 7 * 60
    means = WindowMeans(Lattice(12, 2, 2), 3, 5)
    return [means.compute(terms.to(device, dtype), torch.float32).round()]


KERNELS = Kernels("hvd_gossip.mixing.kernels._mean", "hvd_gossip.mixing.kernels.gpu_windows", example)
