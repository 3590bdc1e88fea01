"""Low-rank compression, as in PowerSGD."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from hvd_gossip.compression.base import Compressor, as_bytes, copy_saturating, empty_vector, from_bytes
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.mixing.products import matmul
from hvd_gossip.utils.option_checks import check_integer

__all__ = ["LowRank"]


class LowRank(Compressor):
    """A compressor that reshapes the vector into a matrix M and sends a low-rank approximation of M.

    One step of power iteration from a random Gaussian Q_0 gives the factors: `P = orth(M Q_0)`, `Q = M^T P`,
    `C(M) = P Q^T`. This is a projection with `delta = ||P^T M||^2 / ||M||^2`, which is above 0 with probability 1. If
    the rank of M is at most `rank`, then C(M) = M up to rounding errors, which grow with the condition number of M Q_0.

    M has `rows = ceil(sqrt(d))` and `columns = ceil(d / rows)`, and is padded with zeros. P and Q are sent in float32,
    or in float64 for float64 vectors. If x contains a NaN or an infinity, all entries of C(x) are NaN. The last bits
    of C(x) may differ between builds of the linear algebra library, in `decode` too.

    Unlike PowerSGD, which starts from the previous step's Q and averages P and Q over the workers, this compressor
    draws a new Q_0 from the seed, and each replica compresses its own vector.

    Args:
        rank: the rank of C(M), at least 1; a rank above min(rows, columns) has no further effect.

    Raises:
        ValueError: the rank is not an integer of at least 1.

    Example:
        >>> low_rank, x = LowRank(rank=1), torch.tensor([1.0, 2.0, 2.0, 4.0])
        >>> low_rank.decode(low_rank.encode(x, seed=0), torch.empty(4), seed=0).round(decimals=4).tolist()
        [1.0, 2.0, 2.0, 4.0]

    Source: Vogels, Karimireddy and Jaggi, PowerSGD: Practical Low-Rank Gradient Compression for Distributed
    Optimization (2019), arXiv:1905.13727.
    """

    def __init__(self, rank: int = 2) -> None:
        rank = check_integer("rank", rank)
        self.rank = rank

    def _shape(self, length: int) -> tuple[int, int, int]:
        """Return the rows and columns of M, and the rank of C(M)."""
        rows = math.isqrt(length - 1) + 1
        columns = -(-length // rows)
        return rows, columns, min(self.rank, columns)

    def _nbytes(self, length: int, dtype: torch.dtype) -> int:
        rows, columns, rank = self._shape(length)
        return (rows + columns) * rank * accumulation_dtype(dtype).itemsize

    def _encode(self, x: Tensor, seed: int) -> Tensor:
        rows, columns, rank = self._shape(len(x))
        q = torch.from_numpy(generator("low_rank", seed).standard_normal((columns, rank)))
        largest = float(torch.stack(torch.aminmax(x)).abs().max())
        if not math.isfinite(largest):
            return as_bytes(
                torch.full(((rows + columns) * rank,), math.nan, dtype=accumulation_dtype(x.dtype), device="cpu")
            )
        matrix = pad(x, rows * columns).view(rows, columns)
        # Only the directions of the columns of M Q_0 matter. Without this division, their squares would overflow or
        # vanish near the ends of the dtype's range. Normal draws are below 16, so the quotients stay finite.
        q /= max(largest, 16 * torch.finfo(matrix.dtype).tiny)
        p = torch.linalg.qr(matmul(matrix, q.to(matrix.dtype))).Q
        # P^T M takes a tenth of the time of its transpose M^T P.
        return torch.cat([as_bytes(p), as_bytes(matmul(p.T, matrix))])

    def _decode(self, payload: Tensor, out: Tensor, seed: int) -> None:
        rows, columns, rank = self._shape(len(out))
        factors = from_bytes(payload, accumulation_dtype(out.dtype))
        p, q_transposed = factors[: rows * rank].view(rows, rank), factors[rows * rank :].view(rank, columns)
        product = matmul(p, q_transposed, out=empty_vector(rows * columns, factors.dtype).view(rows, columns))
        copy_saturating(out, product.view(-1)[: len(out)])


def pad(x: Tensor, length: int) -> Tensor:
    """Return a copy of a vector in float32 or better, padded with zeros to a length."""
    padded = empty_vector(length, accumulation_dtype(x.dtype))
    padded[: len(x)] = x
    padded[len(x) :] = 0
    return padded
