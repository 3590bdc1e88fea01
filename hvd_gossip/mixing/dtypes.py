"""The dtypes of averages: in which sums are taken, and in which values are sent."""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from torch import Tensor

__all__ = [
    "COMPRESSION_DTYPES",
    "INT4",
    "accumulation_dtype",
    "as_real",
    "compression_dtype",
    "drop_non_finite",
    "from_sent",
    "is_inexact",
    "real_rows",
    "round_to",
    "sent_bytes",
    "sent_dtype",
    "to_sent",
]

INT4: torch.dtype = vars(torch)["int4"]
"""Stands for the format of `hvd_gossip.mean_gradients`. No tensor has this dtype."""
COMPRESSION_DTYPES = {"none": None, "bf16": torch.bfloat16, "fp16": torch.float16, "int4": INT4}
"""What exchanged values can be rounded to, by the name of the option."""


def compression_dtype(compression: Any) -> Any:
    """Return the dtype that a name or one of `hvd.Compression` stands for, and anything else as it is."""
    if isinstance(compression, str):
        return COMPRESSION_DTYPES.get(compression, compression)
    return getattr(compression, "dtype", compression)


def accumulation_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which values of `dtype` are summed: float32 or better."""
    if dtype.is_floating_point:
        return torch.float32 if dtype.itemsize < 4 else dtype
    return torch.complex64 if dtype == torch.complex32 else dtype


def is_inexact(value: Tensor) -> bool:
    """Return whether a tensor holds real or complex numbers, whose mean has a meaning; not counters and masks."""
    return value.is_floating_point() or value.is_complex()


@cache
def sent_dtype(dtype: torch.dtype, compression: torch.dtype | None) -> torch.dtype:
    """Return the dtype in which values of `dtype` are sent: the compressed one, where that is shorter."""
    real = dtype.to_real()
    return compression if compression is not None and compression.itemsize < real.itemsize else real


def as_real(vector: Tensor) -> Tensor:
    """Return a view of a complex vector in which real and imaginary parts alternate; a real vector as it is."""
    return torch.view_as_real(vector).view(-1) if vector.is_complex() else vector


def real_rows(buffer: Tensor) -> Tensor:
    """Return what `as_real` does, also for a matrix with a row for each replica."""
    return torch.view_as_real(buffer).flatten(-2) if buffer.is_complex() else buffer


def drop_non_finite(differences: Tensor) -> Tensor:
    """Replace NaN and infinity by 0 in what an asynchronous exchange adds to the parameters, in place.

    Such an exchange ends at a time that the script does not know. If it carried the NaN of one rank to the others, that
    NaN could come back after they have loaded a checkpoint.
    """
    real = torch.view_as_real(differences) if differences.is_complex() else differences
    real.nan_to_num_(0.0, 0.0, 0.0)
    return differences


def round_to(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Return values rounded to a dtype; finite values that are too large for float16 become its largest number."""
    if dtype == values.dtype:
        return values
    if dtype == torch.float16:
        # Without a look at the values, for which the host would have to wait.
        largest = torch.finfo(dtype).max
        wide = values.to(accumulation_dtype(values.dtype))
        values = torch.where(wide.isinf(), wide, wide.clamp(-largest, largest))
    return values.to(dtype)


def to_sent(vector: Tensor, compression: torch.dtype | None) -> Tensor:
    """Return the real numbers that are sent for a vector. Without rounding, this is a view."""
    return round_to(as_real(vector), sent_dtype(vector.dtype, compression))


def from_sent(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Return the vector of a dtype that the result of `to_sent` stands for."""
    real = values.to(dtype.to_real())
    return torch.view_as_complex(real.view(-1, 2)) if dtype.is_complex else real


def sent_bytes(vector: Tensor, compression: torch.dtype | None) -> int:
    """Return the size of the message for a vector."""
    return len(as_real(vector)) * sent_dtype(vector.dtype, compression).itemsize
