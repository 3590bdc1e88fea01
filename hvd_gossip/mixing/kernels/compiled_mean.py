"""Averages in one pass over memory, whatever the number of terms, by the compiled functions of `mean.c`.

PyTorch has no function that averages more than two vectors at once. Where the package was installed without a compiler,
its functions are called one after the other instead.
"""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Callable, Sequence
from functools import lru_cache, partial

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.utils.compiled import load_library

__all__ = ["CompiledMeans", "addresses", "can_average", "library", "round_into", "row_addresses"]

NAMES = {torch.float32: "float32", torch.float64: "float64", torch.bfloat16: "bfloat16", torch.float16: "float16"}
SIXTEEN_BITS = (torch.bfloat16, torch.float16)
BLOCK_BYTES = 2048
"""As in `mean.c`."""


@lru_cache(maxsize=1)
def library() -> ctypes.CDLL | None:
    """Return the compiled functions, or None where there are none."""
    return load_library("hvd_gossip.mixing.kernels._mean")


def can_average(vector: Tensor, sent: torch.dtype | None = None) -> bool:
    """Return whether the compiled functions can average vectors like this one, whose values are sent in a dtype."""
    dtype = vector.dtype
    is_known = dtype in NAMES if sent is None or sent == dtype else dtype == torch.float32 and sent in SIXTEEN_BITS
    return is_known and vector.is_cpu and library() is not None


def round_into(out: Tensor, values: Tensor) -> None:
    """Write float32 values into a vector of 16 bits, as `round_to` rounds them."""
    function = getattr(library(), f"round_to_{NAMES[out.dtype]}")
    function(ctypes.c_void_p(out.data_ptr()), ctypes.c_void_p(values.data_ptr()), ctypes.c_size_t(values.numel()))


class CompiledMeans:
    """`out_r <- t_0, t_1, …` of row r, folded by `t <- t + number_j (t_j - t)`, for any number of rows at once.

    With a compression Q it is `out_r <- t_0 + sum_j number_j (Q(t_j) - Q(t_0))` of float32. If t_0 is given
    rounded too, the result is the sum alone.

    Args:
        numbers: one for each term, row by row; that of a row's first term is not used.
        starts: the index of each row's first term, and the number of terms (default: there is one row).
        terms: indices into the vectors given (default: all of them in order).
        compression: the dtype that Q rounds to, or None.
    """

    def __init__(
        self,
        numbers: Sequence[float] | np.ndarray,
        starts: np.ndarray | None = None,
        terms: np.ndarray | None = None,
        compression: torch.dtype | None = None,
    ) -> None:
        bounds = np.array([0, len(numbers)] if starts is None else starts, dtype=np.int64)
        # Arrays are handed over as bytes, which ctypes converts at no cost.
        self._rows = np.asarray(numbers, np.float64).tobytes(), bounds.tobytes(), ctypes.c_size_t(len(bounds) - 1)
        self._terms, self._compression = terms, compression

    def compute(self, outs: Sequence[Tensor], vectors: Sequence[Tensor]) -> None:
        """Write the mean of each row.

        Args:
            outs: one contiguous vector for each row, all of one length; with one row, it may be one of its terms.
            vectors: vectors like `outs`. With a compression, all after the first may have been rounded.
        """
        self.prepare(outs, vectors)()

    def prepare(self, outs: Sequence[Tensor], vectors: Sequence[Tensor]) -> Callable[[], object]:
        """Return a function that does `compute`, for vectors that stay where they are; in place if `outs` is them."""
        terms = vectors if self._terms is None else [vectors[index] for index in self._terms.tolist()]
        return self.prepare_terms(outs, terms, in_place=outs is vectors)

    def prepare_terms(self, outs: Sequence[Tensor], terms: Sequence[Tensor], in_place: bool) -> Callable[[], object]:
        """Do `prepare` for the terms of all rows in turn; in place, the outs may be terms of other rows."""
        space = (ctypes.c_double * (len(outs) * BLOCK_BYTES // 8))() if in_place else None
        places = addresses(terms)
        if self._compression is None:
            name = f"means_{NAMES[outs[0].dtype]}"
        elif terms[0].dtype == self._compression:
            name = f"corrections_as_{NAMES[self._compression]}"
        elif space is None:
            name = f"{'shared' if terms[-1].dtype == torch.float32 else 'received'}_as_{NAMES[self._compression]}"
        else:
            name = f"in_place_as_{NAMES[self._compression]}"
            blocks = {id(out): ctypes.addressof(space) + row * BLOCK_BYTES for row, out in enumerate(outs)}
            places = struct.pack(f"{len(terms)}P", *[blocks[id(term)] for term in terms])
        length = ctypes.c_size_t(outs[0].numel())
        return partial(getattr(library(), name), addresses(outs), places, *self._rows, length, space)

    def compute_rows(self, out: Tensor, x: Tensor) -> None:
        """Do `compute` for the rows of two matrices, which may be many thousands; x is rounded by the compression."""
        outs, vectors = map(row_addresses, (out, x))
        function = getattr(library(), f"{'corrections_as' if self._compression else 'means'}_{NAMES[x.dtype]}")
        function(outs.tobytes(), vectors[self._terms].tobytes(), *self._rows, ctypes.c_size_t(x.shape[1]), None)


def row_addresses(matrix: Tensor) -> np.ndarray:
    """Return the address of each row of a matrix."""
    return matrix.data_ptr() + np.arange(len(matrix), dtype=np.intp) * matrix.stride(0) * matrix.itemsize


def addresses(vectors: Sequence[Tensor]) -> bytes:
    """Return an array of C with the address of each vector's first value."""
    return struct.pack(f"{len(vectors)}P", *map(Tensor.data_ptr, vectors))
