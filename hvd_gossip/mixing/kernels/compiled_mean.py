"""Running means in one pass over memory, whatever the number of terms, by the compiled functions of `mean.c`.

PyTorch has no function that averages more than two vectors at once. Where the package was installed without a compiler,
its functions are called one after the other instead.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from functools import lru_cache, partial

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.utils.compiled import load_library

__all__ = ["CompiledMeans", "addresses_of", "can_average", "library"]

FUNCTIONS = {torch.float32: "means_float32", torch.float64: "means_float64"}
BLOCK_BYTES = 2048
"""As in `mean.c`."""


@lru_cache(maxsize=1)
def library() -> ctypes.CDLL | None:
    """Return the compiled functions, or None where there are none."""
    return load_library("hvd_gossip.mixing.kernels._mean")


def can_average(vector: Tensor) -> bool:
    """Return whether the compiled functions can average vectors like this one."""
    return vector.dtype in FUNCTIONS and vector.device.type == "cpu" and library() is not None


class CompiledMeans:
    """`out_r <- t_0, t_1, …` of row r, folded by `t <- t + fraction_j (t_j - t)`, for any number of rows at once.

    Args:
        fractions: one for each term, row by row; that of a row's first term is not used.
        starts: the index of each row's first term, and the number of terms (default: there is one row).
        terms: indices into the vectors given (default: all of them in order).
    """

    def __init__(
        self, fractions: Sequence[float] | np.ndarray, starts: np.ndarray | None = None, terms: np.ndarray | None = None
    ) -> None:
        self._fractions = np.ascontiguousarray(fractions, dtype=np.float64)
        self._starts = np.array([0, len(fractions)] if starts is None else starts, dtype=np.int64)
        self._terms = terms
        self._rows = (pointer(self._fractions), pointer(self._starts), ctypes.c_size_t(len(self._starts) - 1))

    def compute(self, outs: Sequence[Tensor], vectors: Sequence[Tensor]) -> None:
        """Write the mean of each row.

        Args:
            outs: one contiguous vector for each row, all of one length, float32 or float64; with one row, it may be one
                of its terms.
            vectors: vectors like `outs`.
        """
        self.prepare(addresses_of(outs), addresses_of(vectors), outs[0].numel(), outs[0].dtype)()

    def prepare(self, outs: np.ndarray, vectors: np.ndarray, length: int, dtype: torch.dtype) -> Callable[[], object]:
        """Return a function that writes the mean of each row, for vectors that stay where they are.

        Args:
            outs: addresses of the vectors to write, uint64.
            vectors: addresses of the terms, uint64.
            length: of each vector.
            dtype: float32 or float64.
        """
        terms = vectors if self._terms is None else vectors[self._terms]
        function = getattr(library(), FUNCTIONS[dtype])
        return partial(function, pointer(outs), pointer(terms), *self._rows, ctypes.c_size_t(length))

    def prepare_in_place(self, vectors: Sequence[Tensor]) -> Callable[[], object]:
        """Return a function that replaces each vector by the mean of its row."""
        outs, space = addresses_of(vectors), torch.empty(len(vectors) * BLOCK_BYTES, dtype=torch.uint8).numpy()
        function, length = getattr(library(), f"{FUNCTIONS[vectors[0].dtype]}_in_place"), len(vectors[0])
        terms = pointer(outs[self._terms])
        return partial(function, pointer(outs), terms, *self._rows, ctypes.c_size_t(length), pointer(space))


def addresses_of(vectors: Sequence[Tensor]) -> np.ndarray:
    """Return the address of each vector's first value, uint64."""
    return np.array([vector.data_ptr() for vector in vectors], dtype=np.uint64)


def pointer(values: np.ndarray) -> ctypes.c_void_p:
    """Return a pointer to the values of an array, which keeps the array alive."""
    address = ctypes.c_void_p(values.ctypes.data)
    address.array = values  # type: ignore[attr-defined]
    return address
