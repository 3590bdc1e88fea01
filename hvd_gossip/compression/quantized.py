"""Quantization: compressors that send every entry with fewer bits."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.compression.base import (
    CHUNK_LENGTH,
    Compressor,
    as_bytes,
    copy_saturating,
    empty_bytes,
    empty_vector,
    from_bytes,
)
from hvd_gossip.mixing.dtypes import accumulation_dtype, sent_dtype

__all__ = ["Rounding", "Sign"]

BITS = (torch.arange(256, device="cpu")[:, None] >> torch.arange(8, device="cpu")) % 2 == 1
"""The bits of each byte, lowest first: bool `[256, 8]`."""


class Rounding(Compressor):
    """A compressor that rounds each entry to a lower-precision floating-point format.

    `delta >= 1 - eps^2/4` if all entries are in the normal range of the format, where eps is its relative spacing: 2^-7
    for bfloat16, 2^-10 for float16. Otherwise delta >= 0: entries that are too large become the largest number of the
    format, and entries that are too small become 0. NaN and infinities are unchanged.

    Vectors whose dtype is no wider than the format are sent unchanged, with delta = 1.

    Args:
        dtype: the target format, torch.bfloat16 or torch.float16, or None to send all vectors unchanged.

    Raises:
        ValueError: the dtype is not supported.

    Example:
        >>> fp16, x = Rounding(torch.float16), torch.tensor([0.1, 1e6])
        >>> fp16.decode(fp16.encode(x, seed=0), torch.empty(2), seed=0).tolist()
        [0.0999755859375, 65504.0]

    Source: IEEE Standard for Floating-Point Arithmetic, IEEE 754-2019, doi:10.1109/IEEESTD.2019.8766229.
    """

    def __init__(self, dtype: torch.dtype | None = None) -> None:
        if dtype not in (None, torch.bfloat16, torch.float16):
            raise ValueError(f"dtype must be torch.bfloat16, torch.float16 or None, but got {dtype}.")
        self._dtype = dtype

    def _nbytes(self, length: int, dtype: torch.dtype) -> int:
        return length * sent_dtype(dtype, self._dtype).itemsize

    def _encode(self, x: Tensor, seed: int) -> Tensor:
        return as_bytes(copy_saturating(empty_vector(len(x), sent_dtype(x.dtype, self._dtype)), x))

    def _decode(self, payload: Tensor, out: Tensor, seed: int) -> None:
        out.copy_(from_bytes(payload, sent_dtype(out.dtype, self._dtype)))


class Sign(Compressor):
    """A compressor that sends the sign of each entry as one bit, and the mean magnitude of all entries.

    `C(x) = ||x||_1/d sign(x)` with sign(0) = sign(-0) = +1, and `delta = ||x||_1^2 / (d ||x||_2^2)`.

    The mean is sent in float32, or in float64 for float64 vectors. If x contains a NaN or an infinity, no entry of C(x)
    is finite.

    Example:
        >>> sign, x = Sign(), torch.tensor([3.0, -1.0, 0.0, -4.0])
        >>> sign.decode(sign.encode(x, seed=0), torch.empty(4), seed=0).tolist()
        [2.0, -2.0, 2.0, -2.0]

    Source: Karimireddy, Rebjock, Stich and Jaggi, Error Feedback Fixes SignSGD and other Gradient Compression Schemes
    (2019), arXiv:1901.09847.
    """

    def _nbytes(self, length: int, dtype: torch.dtype) -> int:
        return accumulation_dtype(dtype).itemsize + (length + 7) // 8

    def _encode(self, x: Tensor, seed: int) -> Tensor:
        payload, dtype = empty_bytes(self._nbytes(len(x), x.dtype)), accumulation_dtype(x.dtype)
        payload[: dtype.itemsize] = as_bytes(torch.tensor([mean_magnitude(x)], dtype=dtype, device="cpu"))
        payload[dtype.itemsize :] = torch.from_numpy(np.packbits((x >= 0).numpy(), bitorder="little"))
        return payload

    def _decode(self, payload: Tensor, out: Tensor, seed: int) -> None:
        dtype, full_bytes = accumulation_dtype(out.dtype), len(out) // 8
        scale, signs = from_bytes(payload[: dtype.itemsize], dtype), payload[dtype.itemsize :].int()
        # One look-up decodes eight entries.
        table = torch.where(BITS, scale, -scale).to(out.dtype)
        torch.index_select(table, 0, signs[:full_bytes], out=out[: 8 * full_bytes].view(full_bytes, 8))
        out[8 * full_bytes :] = table[signs[-1]][: len(out) % 8]


def mean_magnitude(x: Tensor) -> float:
    """Return `||x||_1/d`, summed in float64, so that the mean of equal entries of at most 32 bits is exact."""
    return sum(float(chunk.abs().sum(dtype=torch.float64)) for chunk in x.split(CHUNK_LENGTH)) / len(x)
