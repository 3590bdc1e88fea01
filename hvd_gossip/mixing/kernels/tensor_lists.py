"""Lists of tensors as NumPy columns, so that one call of a kernel handles all of them.

Addresses, dtypes, shapes and strides are read in bulk. Everything that follows from the last three is computed once and
cached by their values. The caches hold no tensors, and cannot become stale.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import lru_cache, partial
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.utils.tensors import FormCache

__all__ = [
    "CACHE_SIZE",
    "CONTIGUOUS",
    "DENSE",
    "Column",
    "Forms",
    "Mask",
    "Outline",
    "TensorList",
    "are_matrices",
    "elementwise",
    "indices_of",
    "layout_of",
    "missing_tensors",
    "real",
    "same_kind",
]

CONTIGUOUS = 1
CHANNELS_LAST = 2
DENSE = CONTIGUOUS | CHANNELS_LAST
STACKED = 4
"""Each slice along the first dimension is contiguous. The simulator's stacked replicas lie apart in this way."""
STACKED_CHANNELS_LAST = 8
CACHE_SIZE = 128
ABSENT = torch.empty(0, dtype=torch.bool, device="cpu")
"""Stands in for None. Its address is zero, and no parameter has its dtype."""

type Mask = np.ndarray
"""A boolean for each tensor of a list."""


class Column(NamedTuple):
    """One argument of a kernel for all segments: its addresses, and the distances between its rows in bytes."""

    addresses: np.ndarray | int
    row_bytes: np.ndarray | int = 0


class Traversal(NamedTuple):
    """For each index of some lists: whether a kernel can handle its tensors, in how many rows, and of what length."""

    fits: Mask
    rows: np.ndarray
    lengths: np.ndarray


class Forms:
    """Everything about a list of tensors except their memory. The arrays are shared, and must not be modified.

    Attributes:
        shapes: The shape of each tensor.
        kinds: The dtype and the device of each tensor.
        by_kind: For each kind, the index of one such tensor and the mask of all of them.
        is_present: False where the list holds None.
        missing: The indices at which the list holds None.
        lengths: The number of real values in each tensor.
        empty: The indices of the tensors without values.
        layouts: The flags of the memory formats that each tensor satisfies, such as `CONTIGUOUS`.
        rows: The size of the first dimension.
        row_bytes: The stride of the first dimension in bytes.
    """

    def __init__(
        self,
        dtypes: Sequence[torch.dtype],
        devices: Sequence[torch.device],
        shapes: Sequence[torch.Size],
        strides: Sequence[tuple[int, ...]],
    ) -> None:
        self.shapes = shapes
        self.kinds = list(zip(dtypes, devices, strict=True))
        self.is_present = np.array([dtype is not ABSENT.dtype for dtype in dtypes], bool)
        self.missing = indices_of(~self.is_present)
        self.is_complex = np.array([dtype.is_complex for dtype in dtypes], bool)
        self.is_bfloat16 = np.array([dtype is torch.bfloat16 for dtype in dtypes], bool)
        self.has_complex = bool(self.is_complex.any())
        self.has_bfloat16 = bool(self.is_bfloat16.any())
        self.itemsizes = np.array([dtype.itemsize for dtype in dtypes], np.int64)
        self.lengths = np.array(list(map(math.prod, shapes)), np.int64) * (1 + self.is_complex)
        self.empty = indices_of(self.lengths == 0)
        self.layouts = np.array(list(map(layout_of, shapes, strides)), np.int64)
        self.rows = np.array([shape[0] if shape else 1 for shape in shapes], np.int64)
        self.row_bytes = np.array([stride[0] if stride else 0 for stride in strides], np.int64) * self.itemsizes
        examples = {kind: index for index, kind in enumerate(self.kinds) if kind[0] is not ABSENT.dtype}
        self.by_kind = [(index, np.array([own == kind for own in self.kinds])) for kind, index in examples.items()]


forms_of = lru_cache(maxsize=CACHE_SIZE)(Forms)


def read_forms(tensors: Sequence[Tensor]) -> Forms:
    return forms_of(
        tuple([tensor.dtype for tensor in tensors]),
        tuple([tensor.device for tensor in tensors]),
        tuple([tensor.shape for tensor in tensors]),
        tuple(map(Tensor.stride, tensors)),
    )


class Outline(NamedTuple):
    """What a later list of the same tensors need not read again. It keeps none of them alive."""

    ids: list[int]
    pointers: list[int]
    forms: Forms
    column: Column
    cache: FormCache[Forms]


class TensorList:
    """Strided tensors with their addresses and forms at the time of the call.

    An assignment to a tensor's `data` frees its memory. So call `current` if other code has run in the meantime.

    Args:
        tensors: The tensors. None stands for a missing tensor, whose address is zero.
        earlier: The outline of an earlier list. It is reused if the same objects still have the same addresses, and
            its forms also for new tensors that are stored alike.

    Example:
        >>> TensorList([torch.zeros(2, 3), None, torch.zeros(4, dtype=torch.complex64)]).forms.lengths.tolist()
        [6, 0, 8]
    """

    def __init__(self, tensors: Iterable[Tensor | None], earlier: Outline | None = None) -> None:
        self.tensors: list[Any] = list(tensors)
        self._filled = [ABSENT if tensor is None else tensor for tensor in self.tensors]
        ids = list(map(id, self.tensors))
        pointers = list(map(Tensor.data_ptr, self._filled))
        if earlier is None or earlier.pointers != pointers or earlier.ids != ids:
            read = partial(read_forms, self._filled)
            # Most lists without an earlier one are used once, and need no cache.
            forms = earlier.cache.get(self._filled, read) if earlier else read()
            column = Column(np.array(pointers, np.int64), forms.row_bytes)
            earlier = Outline(ids, pointers, forms, column, earlier.cache if earlier else FormCache())
        self.outline = earlier
        self.forms = earlier.forms
        self.column = earlier.column
        self.addresses: Any = earlier.column.addresses

    def current(self) -> TensorList:
        """Return an up-to-date list of the same tensors. If nothing has changed, it is this list."""
        return self if list(map(Tensor.data_ptr, self._filled)) == self.outline.pointers else TensorList(self.tensors)

    def select(self, where: Mask) -> list[Tensor]:
        """Return the tensors that a mask selects."""
        return list(compress(self.tensors, where.tolist()))

    def as_matrices(self, rows: int) -> TensorList:
        """Return the tensors as real ones with this many contiguous rows, and copy only where that is necessary."""
        others = need_reshaping(self.forms, rows)
        if not others:
            return self
        tensors = list(self.tensors)
        for index in others:
            values = real(tensors[index])
            matrix = values.reshape(rows, values.numel() // rows)
            tensors[index] = matrix if matrix.stride(1) == 1 else matrix.contiguous()
        return TensorList(tensors)


@lru_cache(maxsize=CACHE_SIZE)
def missing_tensors(count: int) -> TensorList:
    """Return a list that holds only None."""
    return TensorList([None] * count)


def indices_of(where: Mask) -> list[int]:
    """Return the indices that a mask selects."""
    return where.nonzero()[0].tolist()


def real(tensor: Tensor) -> Tensor:
    """Return a complex tensor as pairs of real numbers, which is how optimizers treat it."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


@lru_cache(maxsize=4096)
def layout_of(shape: Sequence[int], strides: Sequence[int]) -> int:
    """Return the flags of the memory formats that a tensor satisfies."""
    # Each order lists the dimensions from the innermost to the outermost.
    orders: dict[int, Iterable[int]] = {CONTIGUOUS: range(len(shape) - 1, -1, -1)}
    if shape:
        orders[STACKED] = range(len(shape) - 1, 0, -1)
    if len(shape) == 4:
        orders[CHANNELS_LAST] = (1, 3, 2, 0)
    if len(shape) == 5:
        orders[STACKED_CHANNELS_LAST] = (2, 4, 3, 1)
    return sum(flag for flag, order in orders.items() if 0 in shape or is_dense(shape, strides, order))


def is_dense(shape: Sequence[int], strides: Sequence[int], order: Iterable[int]) -> bool:
    expected = 1
    for dim in order:
        if shape[dim] != 1 and strides[dim] != expected:
            return False
        expected *= shape[dim]
    return True


@lru_cache(maxsize=CACHE_SIZE)
def are_matrices(forms: Forms, rows: int) -> Mask:
    """Return which tensors are real, and consist of this many contiguous rows."""
    has_rows = forms.layouts & CONTIGUOUS > 0 if rows == 1 else (forms.layouts & STACKED > 0) & (forms.rows == rows)
    return has_rows & ~forms.is_complex


@lru_cache(maxsize=CACHE_SIZE)
def need_reshaping(forms: Forms, rows: int) -> list[int]:
    return indices_of(forms.is_present & ~are_matrices(forms, rows))


@lru_cache(maxsize=CACHE_SIZE)
def same_kind(first: Forms, second: Forms) -> Mask:
    """Return where two lists have the same dtype, device and number of values."""
    is_same = np.array([own == other for own, other in zip(first.kinds, second.kinds, strict=True)], bool)
    return is_same & (first.lengths == second.lengths)


@lru_cache(maxsize=CACHE_SIZE)
def elementwise(first: Forms, *others: Forms) -> Traversal:
    """Return how a kernel can traverse the tensors at each index together. Missing tensors in `others` are ignored."""
    layouts = first.layouts
    for other in others:
        has_shape = np.array([own == shape for own, shape in zip(first.shapes, other.shapes, strict=True)], bool)
        common = np.where(has_shape & same_kind(first, other), layouts & other.layouts, 0)
        layouts = np.where(other.is_present, common, layouts)
    rows = np.where(layouts & DENSE, 1, np.where(layouts, first.rows, 0))
    return Traversal(rows > 0, rows, first.lengths // np.maximum(rows, 1))
