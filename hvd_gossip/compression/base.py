"""The base class of all compressors, and the conversions between vectors and bytes that they share."""

from __future__ import annotations

from abc import ABC, abstractmethod

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.utils.autocast import without_autocast
from hvd_gossip.utils.option_checks import check_integer

__all__ = [
    "CHUNK_LENGTH",
    "Compressor",
    "all_finite",
    "as_bytes",
    "check_vector",
    "copy_saturating",
    "empty_bytes",
    "empty_vector",
    "from_bytes",
]

DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128)
"""The dtypes of vectors that can be compressed."""
CHUNK_LENGTH = 1 << 16
"""The number of entries that are processed at a time, so that intermediate results stay in the cache."""


class Compressor(ABC):
    """A compressor C, which encodes a vector x as bytes and decodes them as C(x).

    It satisfies `||x - C(x)||^2 <= (1 - delta) ||x||^2`, where each subclass documents its delta between 0 and 1. If x
    contains a NaN or an infinity, so does C(x).

    Vectors must be contiguous and on the CPU. A complex vector is compressed as a real vector of twice the length, with
    interleaved real and imaginary parts. Subclasses implement `_nbytes`, `_encode` and `_decode`, which are only called
    for nonempty real vectors.

    Attributes:
        is_contraction: whether the inequality holds.
    """

    is_contraction: bool = True

    def nbytes(self, length: int, dtype: torch.dtype) -> int:
        """Return the payload size of a vector in bytes.

        Args:
            length: the number of entries, at least 0.
            dtype: the dtype of the vector, one of `DTYPES`.

        Raises:
            ValueError: the length is negative, or the dtype is not supported.
        """
        if length < 0:
            raise ValueError(f"length must be at least 0, but got {length}.")
        check_dtype(dtype)
        return self._nbytes(length * (2 if dtype.is_complex else 1), dtype.to_real()) if length else 0

    def encode(self, x: Tensor, seed: int) -> Tensor:
        """Return the payload: the bytes from which `decode` computes C(x).

        Args:
            x: a vector of shape `[d]` with a dtype from `DTYPES`. It may be empty and is not modified.
            seed: a nonnegative integer that seeds random compressors. Use the same seed on all ranks, and a different
                seed for each round and buffer.

        Returns:
            A new uint8 vector of `nbytes(d, x.dtype)` bytes, which shares no memory with x.

        Raises:
            ValueError: x is not a contiguous vector on the CPU, its dtype is not supported, or the seed is not an
                integer of at least 0. Or `_encode` does not return as many bytes as `_nbytes` says.
        """
        check_vector(x)
        # Compressors that draw no random numbers check it too, so that one can be exchanged for another.
        check_integer("seed", seed, 0)
        payload = self._encode(as_real(x.detach()), seed) if len(x) else empty_bytes(0)
        if not self._is_built_in:
            self._check_payload(payload, x)
        return payload

    def decode(self, payload: Tensor, out: Tensor, seed: int) -> Tensor:
        """Write C(x) to `out`, and return `out`.

        Args:
            payload: the uint8 vector that `encode` returned for x. It is not modified.
            out: a vector with the same length and dtype as x.
            seed: the seed that `encode` was called with.

        Raises:
            ValueError: `out` is not a contiguous vector on the CPU, its dtype is not supported, or the size of the
                payload does not match it. Or `_decode` does not fill `out`.
        """
        check_vector(out)
        nbytes = self.nbytes(len(out), out.dtype)
        if payload.dtype != torch.uint8 or tuple(payload.shape) != (nbytes,):
            raise ValueError(
                f"expected {nbytes} bytes for {len(out)} entries of {out.dtype}, but got a payload of shape "
                f"{tuple(payload.shape)} and {payload.dtype}. `out` must have the length and dtype of the encoded "
                "vector."
            )
        if len(out):
            decode = self._decode if self._is_built_in else self._decode_and_check
            decode(payload, as_real(out.detach()), seed)
        return out

    @property
    def _is_built_in(self) -> bool:
        return type(self).__module__.startswith(f"{__package__}.")

    def _check_payload(self, payload: Tensor, x: Tensor) -> None:
        """Raise a ValueError if the payload of x is not what `_nbytes` has announced."""
        nbytes = self.nbytes(len(x), x.dtype)
        if payload.dtype != torch.uint8 or tuple(payload.shape) != (nbytes,):
            raise ValueError(
                f"The `_nbytes` of compressor {type(self).__name__} returned {nbytes} for {len(x)} entries of "
                f"{x.dtype}, but its `_encode` returned a tensor of shape {tuple(payload.shape)} and {payload.dtype}. "
                "It must return a uint8 vector of that many bytes."
            )

    def _decode_and_check(self, payload: Tensor, out: Tensor, seed: int) -> None:
        """Call `_decode`, and raise a ValueError if the result depends on what `out` held before."""
        self._decode(payload, out.fill_(torch.nan), seed)
        if all_finite(out):
            return
        # A NaN that comes from the payload appears again.
        is_nan = out.isnan()
        self._decode(payload, out.zero_(), seed)
        if not torch.equal(out.isnan(), is_nan):
            raise ValueError(
                f"The `_decode` of compressor {type(self).__name__} does not fill `out`, which is uninitialized. Write "
                "every entry in place, for example by calling out.zero_() first."
            )

    @abstractmethod
    def _nbytes(self, length: int, dtype: torch.dtype) -> int:
        """Return the size in bytes of the payload of a real vector."""

    @abstractmethod
    def _encode(self, x: Tensor, seed: int) -> Tensor:
        """Return the payload of a real vector."""

    @abstractmethod
    def _decode(self, payload: Tensor, out: Tensor, seed: int) -> None:
        """Write C(x) to all entries of a real vector, which is uninitialized."""


def check_dtype(dtype: torch.dtype) -> None:
    """Raise a ValueError if vectors of this dtype cannot be compressed."""
    if dtype not in DTYPES:
        raise ValueError(f"dtype must be one of {', '.join(map(str, DTYPES))}, but got {dtype}.")


def check_vector(x: Tensor) -> None:
    """Raise a ValueError if a tensor is not a vector that can be compressed."""
    check_dtype(x.dtype)
    if x.dim() != 1 or not x.is_contiguous() or x.device.type != "cpu":
        raise ValueError(
            f"expected a contiguous vector on the CPU, but got a tensor of shape {tuple(x.shape)} and strides "
            f"{x.stride()} on {x.device}. Use x.cpu().contiguous().view(-1)."
        )


def empty_bytes(count: int) -> Tensor:
    """Return an uninitialized uint8 vector."""
    # NumPy asks the system for huge pages: the first write to a large payload takes a third of the time.
    return torch.from_numpy(np.empty(count, np.uint8))


def empty_vector(length: int, dtype: torch.dtype) -> Tensor:
    """Return an uninitialized vector."""
    return empty_bytes(length * dtype.itemsize).view(dtype)


def as_bytes(x: Tensor) -> Tensor:
    """Return the entries of a tensor as a uint8 vector, without a copy if the tensor is contiguous."""
    return x.flatten().view(torch.uint8)


def from_bytes(payload: Tensor, dtype: torch.dtype) -> Tensor:
    """Return bytes as a vector of another dtype; they are copied only if torch cannot view them at their offset."""
    is_aligned = payload.is_contiguous() and payload.storage_offset() % dtype.itemsize == 0
    return (payload if is_aligned else payload.clone()).view(dtype)


@without_autocast()
def all_finite(x: Tensor) -> bool:
    """Return whether a real vector contains neither NaN nor infinity."""
    # The minimum and maximum are NaN if any entry is, and take a twentieth of the time of `isfinite` of all entries.
    return not len(x) or bool(torch.stack(torch.aminmax(x)).isfinite().all())


def copy_saturating(out: Tensor, values: Tensor) -> Tensor:
    """Round values to the dtype of `out` and return `out`; finite values beyond its range become its largest number."""
    out.copy_(values)
    if out.dtype != values.dtype and not all_finite(as_real(out)):
        rounded, exact, largest = as_real(out), as_real(values), torch.finfo(out.dtype).max
        rounded.copy_(torch.where(exact.isfinite(), rounded.clamp(-largest, largest), rounded))
    return out
