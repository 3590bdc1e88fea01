"""Sparsification: compressors that send some entries unchanged, and replace the others by 0."""

from __future__ import annotations

import math
from fractions import Fraction

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.compression.base import CHUNK_LENGTH, Compressor, all_finite, as_bytes, copy_saturating, from_bytes
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.utils.option_checks import check_flag, check_number
from hvd_gossip.utils.tensors import as_array

__all__ = ["RandomK", "TopK", "sample_indices", "top_k_indices"]

INTEGER_DTYPES = {2: torch.int16, 4: torch.int32, 8: torch.int64}
"""The integer dtype of each size in bytes."""


class SparseCompressor(Compressor):
    """A compressor that sends a fraction of the entries.

    Args:
        fraction: the fraction of the entries that are sent, in (0, 1].

    Raises:
        ValueError: the fraction is out of range.
    """

    def __init__(self, fraction: float) -> None:
        check_number("fraction", fraction, lambda f: 0 < f <= 1, "a number above 0 and at most 1")
        self.fraction = float(fraction)

    def num_sent(self, length: int) -> int:
        """Return `k = max(1, ceil(fraction d))`, the number of entries that are sent of a real vector of d entries."""
        # The binary number nearest to 0.07 is a little larger, and would give k = 8 for d = 100; its decimals give 7.
        return max(1, math.ceil(Fraction(repr(self.fraction)) * length))


class TopK(SparseCompressor):
    """A compressor that sends the k entries of largest magnitude, with their indices.

    `delta = k/d` with `k = max(1, ceil(fraction d))`.

    Among equal magnitudes, smaller indices come first. NaN counts as larger than infinity, and infinity as larger than
    any number. Real and imaginary parts of a complex vector are separate entries. Indices are sent as int32, or as
    int64 for vectors of 2^31 entries or more.

    Args:
        fraction: the fraction k/d of the entries that are sent, in (0, 1].

    Raises:
        ValueError: the fraction is out of range.

    Example:
        >>> top_k, x = TopK(fraction=0.5), torch.tensor([3.0, -1.0, -4.0, 2.0])
        >>> top_k.decode(top_k.encode(x, seed=0), torch.empty(4), seed=0).tolist()
        [3.0, 0.0, -4.0, 0.0]

    Source: Stich, Cordonnier and Jaggi, Sparsified SGD with Memory (2018), arXiv:1809.07599.
    """

    def __init__(self, fraction: float = 0.01) -> None:
        super().__init__(fraction)

    def _nbytes(self, length: int, dtype: torch.dtype) -> int:
        return self.num_sent(length) * (dtype.itemsize + index_dtype(length).itemsize)

    def _encode(self, x: Tensor, seed: int) -> Tensor:
        indices = top_k_indices(x, self.num_sent(len(x)))
        return torch.cat([as_bytes(indices.to(index_dtype(len(x)))), as_bytes(x[indices])])

    def _decode(self, payload: Tensor, out: Tensor, seed: int) -> None:
        dtype = index_dtype(len(out))
        index_bytes = self.num_sent(len(out)) * dtype.itemsize
        out.zero_()[from_bytes(payload[:index_bytes], dtype).long()] = from_bytes(payload[index_bytes:], out.dtype)


class RandomK(SparseCompressor):
    """A compressor that sends k random entries. Their indices are derived from the seed and are not sent.

    Entries are drawn without replacement: `E ||x - C(x)||^2 = (1 - k/d) ||x||^2` with `k = max(1, ceil(fraction d))`,
    so delta = k/d on average.

    With `unbiased`, the entries are multiplied by d/k: `E C(x) = x` and `E ||x - C(x)||^2 = (d/k - 1) ||x||^2`, which
    is not a contraction.

    If x contains a NaN or an infinity anywhere, all k entries are sent as NaN.

    Args:
        fraction: the fraction k/d of the entries that are sent, in (0, 1].
        unbiased: whether the entries are multiplied by d/k.

    Raises:
        ValueError: the fraction is out of range, or `unbiased` is not a bool.

    Example:
        >>> random_k, x = RandomK(fraction=0.5), torch.ones(8)
        >>> int(random_k.decode(random_k.encode(x, seed=1), torch.empty(8), seed=1).sum())
        4

    Source: Stich, Cordonnier and Jaggi, Sparsified SGD with Memory (2018), arXiv:1809.07599.
    """

    def __init__(self, fraction: float = 0.01, unbiased: bool = False) -> None:
        super().__init__(fraction)
        check_flag("unbiased", unbiased)
        self.unbiased, self.is_contraction = unbiased, not unbiased

    def _nbytes(self, length: int, dtype: torch.dtype) -> int:
        return self.num_sent(length) * dtype.itemsize

    def _encode(self, x: Tensor, seed: int) -> Tensor:
        values = x[sample_indices(len(x), self.num_sent(len(x)), seed)]
        return as_bytes(values if all_finite(x) else values.fill_(math.nan))

    def _decode(self, payload: Tensor, out: Tensor, seed: int) -> None:
        k, values = self.num_sent(len(out)), from_bytes(payload, out.dtype)
        if self.unbiased:
            scaled = values.to(accumulation_dtype(out.dtype)) * (len(out) / k)
            values = copy_saturating(torch.empty_like(values), scaled)
        out.zero_()[sample_indices(len(out), k, seed)] = values


def index_dtype(length: int) -> torch.dtype:
    """Return the dtype in which the indices of a vector are sent."""
    return torch.int32 if length < 2**31 else torch.int64


def top_k_indices(x: Tensor, k: int) -> Tensor:
    """Return the indices of the k entries of largest magnitude.

    Args:
        x: a real vector `[d]`.
        k: the number of indices, from 1 to d.

    Returns:
        An int64 vector `[k]`, ascending. Among equal magnitudes, smaller indices are taken first.

    Example:
        >>> top_k_indices(torch.tensor([1.0, -2.0, 2.0, 1.0]), k=3).tolist()
        [0, 1, 2]
    """
    # Without their sign bits, floating-point numbers are ordered like the integers with the same bits, and infinity and
    # NaN come last. Comparisons of floating-point numbers would be false for NaN.
    bits = as_array(x.view(INTEGER_DTYPES[x.dtype.itemsize]))
    indices, magnitudes = select_at_least(bits, estimate_threshold(bits, k))
    if len(indices) < k:
        indices, magnitudes = select_at_least(bits, 0)
    smallest = np.partition(magnitudes, len(magnitudes) - k)[len(magnitudes) - k]
    is_selected = magnitudes > smallest
    is_selected[np.flatnonzero(magnitudes == smallest)[: k - np.count_nonzero(is_selected)]] = True
    return torch.from_numpy(indices[is_selected])


def estimate_threshold(bits: np.ndarray, k: int) -> int:
    """Estimate from a sample a magnitude that a few more than k entries reach; return 0 if k is too large for that."""
    sample = bits[:: (len(bits) >> 16) | 1] & np.iinfo(bits.dtype).max
    expected = k * len(sample) / len(bits)
    # The margin is five standard deviations, because a threshold that is too high costs a second pass over all entries.
    rank = math.ceil(expected + 5 * math.sqrt(expected) + 5)
    return int(np.partition(sample, -rank)[-rank]) if rank < len(sample) else 0


def select_at_least(bits: np.ndarray, threshold: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the indices and the magnitudes, as integers, of all entries whose magnitude is at least the threshold."""
    indices, magnitudes, mask = [], [], np.iinfo(bits.dtype).max
    for start in range(0, len(bits), CHUNK_LENGTH):
        chunk = bits[start : start + CHUNK_LENGTH] & mask
        selected = np.flatnonzero(chunk >= threshold)
        indices.append(selected + start)
        magnitudes.append(chunk[selected])
    return np.concatenate(indices), np.concatenate(magnitudes)


def sample_indices(length: int, k: int, seed: int) -> Tensor:
    """Draw k different indices of a vector; all sets of k indices are equally likely.

    Args:
        length: the number of entries d of the vector.
        k: the number of indices, from 0 to d.
        seed: an integer of at least 0, which determines the indices.

    Returns:
        An int64 vector `[k]`, ascending.

    Example:
        >>> sample_indices(100, k=5, seed=7).tolist()
        [6, 8, 17, 28, 89]
    """
    # All indices are drawn alike until enough are marked, so that no set is preferred. If k > d/2, the indices to leave
    # out are drawn instead, because most of the last draws would repeat marked indices.
    random, marked = generator("random_k", seed), np.zeros(length, bool)
    missing = num_marked = min(k, length - k)
    while missing:
        marked[random.randint(0, length, missing, dtype=np.int64)] = True
        missing = num_marked - int(np.count_nonzero(marked))
    return torch.from_numpy(np.flatnonzero(marked if k == num_marked else ~marked))
