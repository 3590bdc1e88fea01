"""The squared gradients of the local replicas: how they are packed, and how they differ from the mean of all replicas.

A GPU needs few large operations, so `FlatSquares` gathers all gradients in one matrix. A CPU needs few passes over
memory, so `DirectSquares` lets compiled functions read the gradients where they are. Both pack the same bytes.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Protocol

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.statistics import real_length
from hvd_gossip.mixing.kernels import packed_squares
from hvd_gossip.mixing.kernels.packed_blocks import BLOCK, block_bytes, count_blocks
from hvd_gossip.mixing.kernels.packed_squares import MIN_SQUARE, Difference
from hvd_gossip.utils import accelerator

__all__ = ["Squares", "real", "squares_for"]

Values = Sequence[Sequence[Tensor | None]]
"""For each optimizer and each of its parameters, the real values that it will square; None stands for zeros."""


class Squares(Protocol):
    """The squares of one step. Each parameter begins a new block of the packed format.

    Attributes:
        blocks: the number of blocks of all local replicas.
        bits: of each packed square.
    """

    blocks: int
    bits: int = packed_squares.BITS

    def pack(self, values: Values) -> Tensor:
        """Return the packed squares, with one row for each replica if there are several."""

    def differences(self, mean: Tensor | None, margin: float) -> Sequence[Sequence[Tensor | Difference]]:
        """Return `max(mean, margin own) - own` for the squares that were packed last; a missing mean counts as zero."""

    def unpack(self, mean: Tensor) -> Sequence[Sequence[Tensor | Difference]]:
        """Return the squares of each parameter."""


def squares_for(rows: Sequence[int], parameters: Sequence[Sequence[Tensor]]) -> Squares:
    """Return the faster way for optimizers with these parameters, in which so many replicas are stacked."""
    is_plain = all(p.dtype == torch.float32 and not accelerator.is_on_device(p) for p in parameters[0])
    if sum(rows) == 1 and is_plain and packed_squares.library():
        return DirectSquares(parameters[0])
    return FlatSquares(rows, parameters)


def real(tensor: Tensor) -> Tensor:
    """Return a complex tensor as pairs of real numbers, which is how optimizers treat it."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


class FlatSquares(Squares):
    """Keeps one value for each coordinate of the parameters, in a matrix with one row for each local replica."""

    def __init__(self, rows: Sequence[int], parameters: Sequence[Sequence[Tensor]]) -> None:
        first = parameters[0]
        lengths = [real_length(parameter) // rows[0] for parameter in first]
        starts = [0, *accumulate(count_blocks(length) * BLOCK for length in lengths)]
        is_double = any(parameter.dtype.to_real() == torch.float64 for parameter in first)
        dtype = torch.float64 if is_double else torch.float32
        with torch.inference_mode(False):
            self._matrix = first[0].new_zeros(sum(rows), starts[-1], dtype=dtype)
        self.blocks = self._matrix.numel() // BLOCK
        self._views: list[list[Tensor]] = []
        for part, tensors in zip(self._matrix.split(list(rows)), parameters, strict=True):
            places = zip(tensors, starts, lengths, strict=False)
            self._views.append([part[:, start : start + length].view(real(p).shape) for p, start, length in places])
        spans = zip(starts, lengths, starts[1:], strict=False)
        self._gaps = [self._matrix[:, start + length : end] for start, length, end in spans]

    def pack(self, values: Values) -> Tensor:
        pairs = [pair for block in zip(self._views, values, strict=True) for pair in zip(*block, strict=True)]
        torch._foreach_zero_(self._gaps + [view for view, value in pairs if value is None])
        if present := [(view, value) for view, value in pairs if value is not None]:
            torch._foreach_copy_([view for view, _ in present], [value for _, value in present])
        return packed_squares.pack_squares(self._matrix, self.bits).squeeze(0)

    def differences(self, mean: Tensor | None, margin: float) -> list[list[Tensor]]:
        if mean is None:
            self._matrix.square_().mul_(margin - 1).add_(MIN_SQUARE)
        else:
            packed_squares.subtract_from_squares(self._matrix, mean, margin, self.bits)
        return self._views

    def unpack(self, mean: Tensor) -> list[list[Tensor]]:
        packed_squares.subtract_from_squares(self._matrix.zero_(), mean, 0.0, self.bits)
        return self._views


class DirectSquares(Squares):
    """Needs no copy of the gradients of a single replica in float32."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._shapes = [parameter.shape for parameter in parameters]
        self._counts = [count_blocks(parameter.numel()) for parameter in parameters]
        self._values: list[Tensor | None] = []
        self.blocks = sum(self._counts)

    def _split(self, packed: Tensor) -> Sequence[Tensor]:
        return packed.view(self.blocks, block_bytes(self.bits)).split(self._counts)

    def pack(self, values: Values) -> Tensor:
        self._values = [None if value is None else value.float().contiguous() for value in values[0]]
        packed = torch.empty(self.blocks * block_bytes(self.bits), dtype=torch.uint8, device="cpu")
        for part, value in zip(self._split(packed), self._values, strict=True):
            if value is None:
                part.zero_()
            else:
                packed_squares.pack_squares_into(part, value, self.bits)
        return packed

    def differences(self, mean: Tensor | None, margin: float) -> list[list[Difference]]:
        means = [None] * len(self._counts) if mean is None else self._split(mean)
        terms = zip(self._shapes, means, self._values, strict=True)
        # The script may free its gradients after the step.
        self._values = []
        return [[Difference(shape, part, value, margin, self.bits) for shape, part, value in terms]]

    def unpack(self, mean: Tensor) -> list[list[Difference]]:
        self._values = [None] * len(self._counts)
        return self.differences(mean, 0.0)
