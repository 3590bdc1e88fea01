"""Sketches: what two neighbors exchange of x when their link does not carry all of it.

A sketch is an orthogonal projection that both know, so that each can move towards the other by the difference of their
sketches, and their sum stays. A *fragment* is a range of values, and costs nothing to take. A sketch of *low rank*
follows the directions in which the two differ most, for three products with each matrix and a fourth to add it.

Source: Vogels, Karimireddy and Jaggi, Practical Low-Rank Communication Compression in Decentralized Deep Learning
(PowerGossip, 2020), arXiv:2008.01425.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.graphs.seeds import generator
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import as_real, sent_dtype
from hvd_gossip.mixing.kernels.weighted_average import rounded
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.mixing.products import add_product_, matmul

__all__ = ["Fragments", "LowRank", "Sketches"]

UNITS = 1 << 16
"""Fragments begin and end at so many places of each buffer."""
RANK = 8
"""At most; more has not saved steps."""
JITTER = 1e-3
"""The random part of a basis. Without it, rounding would choose the directions in which neighbors do not differ, and
another processor would round otherwise."""


class Sketches(ABC):
    """The sketches of one link, one exchange after the other; both ends make the same calls but for `plan`."""

    @abstractmethod
    def plan(self, nbytes: int) -> None:
        """Begin a sketch of at most so many bytes, or of as few as there can be."""

    @abstractmethod
    def read(self) -> list[Tensor]:
        """Return the sketch of x as it is now, in vectors that may be views of it."""

    def keep(self, values: Sequence[Tensor]) -> list[Tensor]:
        """Return what `read` has returned so that it stays as it is."""
        return list(values)

    @abstractmethod
    def cut(self, values: Sequence[Tensor], nbytes: int) -> list[Tensor]:
        """Return in main memory what is sent of kept values, once the ends have agreed on no more than was planned."""

    def learn(self, differences: Sequence[Tensor], sign: int) -> None:  # noqa: B027
        """Get ready for the next sketch, by differences that are the same at both ends when multiplied by a sign."""

    @abstractmethod
    def add(self, differences: Sequence[Tensor], weight: float) -> None:
        """Move x so that the beginnings of its sketch move by `weight * differences`."""


class Fragments(Sketches):
    """One range of each buffer after the other, in bfloat16; or all values as they are, if these fit.

    Args:
        x: the buffers.
        number: that of the link's first exchange.
    """

    def __init__(self, x: Buffers, number: int) -> None:
        self._x = [as_real(buffer) for buffer in x]
        # Neighbors that are drawn at random may meet only once: the golden ratio spreads their fragments evenly.
        self._place = number * 40_503 % UNITS

    def plan(self, nbytes: int) -> None:
        units, self._compression = fitting(self._x, nbytes)
        self._views = fragment_of(self._x, self._place, units)

    def read(self) -> list[Tensor]:
        return self._views

    def keep(self, values: Sequence[Tensor]) -> list[Tensor]:
        kept = [rounded(view, sent_dtype(view.dtype, self._compression)) for view in values]
        return [view.clone() if view is own else own for view, own in zip(values, kept, strict=True)]

    def cut(self, values: Sequence[Tensor], nbytes: int) -> list[Tensor]:
        units, compression = fitting(self._x, nbytes)
        pairs = zip(values, fragment_of(self._x, self._place, units), strict=True)
        self._place = (self._place + units) % UNITS
        return [rounded(own[: len(view)].cpu(), sent_dtype(own.dtype, compression)) for own, view in pairs]

    def add(self, differences: Sequence[Tensor], weight: float) -> None:
        for view, difference in zip(self._views, differences, strict=True):
            view[: len(difference)].add_(difference.to(view.device), alpha=weight)


def fitting(x: Buffers, nbytes: int) -> tuple[int, torch.dtype | None]:
    """Return how many units of real buffers fit into so many bytes, and what they are rounded to for that.

    Example:
        >>> x = [torch.zeros(1000)]
        >>> fitting(x, 4000), fitting(x, 3000), fitting(x, 1000)
        ((65536, None), (65536, torch.bfloat16), (32768, torch.bfloat16))
    """
    if nbytes >= sum(buffer.nbytes for buffer in x):
        return UNITS, None
    return max(1, min(UNITS, UNITS * nbytes // (2 * sum(map(len, x))))), torch.bfloat16


def fragment_of(x: Buffers, place: int, units: int) -> list[Tensor]:
    """Return two views of each buffer: from a place on, and what goes on at its beginning.

    Example:
        >>> fragment_of([torch.arange(8)], UNITS * 3 // 4, UNITS // 2)
        [tensor([6, 7]), tensor([0, 1])]
    """
    spans = (place, min(place + units, UNITS)), (0, max(0, place + units - UNITS))
    return [buffer[len(buffer) * begin // UNITS : len(buffer) * end // UNITS] for buffer in x for begin, end in spans]


class Split(NamedTuple):
    """A buffer as views of its large matrices, and of what lies between them."""

    matrices: list[Tensor]
    rest: list[Tensor]


def split_matrices(buffer: Tensor, slots: Iterable[Slot]) -> Split:
    """Return the parameters of a buffer that a sketch makes much smaller, with rows as they lie in memory.

    Example:
        >>> slots = [Slot(0, 5, torch.Size([40, 10, 3]), (30, 3, 1))]
        >>> [[tuple(view.shape) for view in views] for views in split_matrices(torch.zeros(1210), slots)]
        [[(40, 30)], [(5,), (5,)]]
    """
    split, end = Split([], []), 0
    for slot in sorted(slots):
        _, rows = max(zip(slot.stride, slot.shape, strict=True), default=(1, 1))
        if min(rows, slot.shape.numel() // max(1, rows)) > 2 * RANK:
            split.rest.append(as_real(buffer[end : slot.offset]))
            split.matrices.append(as_real(buffer[slot.offset : slot.end]).view(rows, -1))
            end = slot.end
    split.rest.append(as_real(buffer[end:]))
    return split


class LowRank(Sketches):
    """`Q M` for each large matrix M, and all other values as they are.

    The rows of Q are orthonormal. Their product with the difference of the two ends gives the next Q, which is for the
    transposed M: a power iteration, one half of it in each exchange. The vector of a buffer holds the other values,
    then the first row of all its products, then the second.

    Args:
        x: the buffers.
        slots: of the parameters in them, each once.

    Attributes:
        least_bytes: of a sketch of rank 1, in the larger of its two forms.
    """

    def __init__(self, x: Buffers, slots: Sequence[Slot]) -> None:
        splits = [split_matrices(buffer, [s for s in slots if s.buffer == i]) for i, buffer in enumerate(x)]
        self._rest, self._matrices = [split.rest for split in splits], [split.matrices for split in splits]
        self._next_bases = [[random_basis(len(matrix)).to(matrix) for matrix in own] for own in self._matrices]
        self._next_matrices = self._matrices
        self._rest_bytes = sum(view.nbytes for views in self._rest for view in views)
        sizes = [sum(m.shape[side] * m.itemsize for own in self._matrices for m in own) for side in (0, 1)]
        self.least_bytes = self._rest_bytes + max(sizes)

    def plan(self, nbytes: int) -> None:
        self._matrices = self._next_matrices
        self._widths = [[matrix.shape[1] for matrix in own] for own in self._matrices]
        self._row_bytes = sum(matrix.shape[1] * matrix.itemsize for own in self._matrices for matrix in own)
        self._rank = self._fitting_rank(nbytes)
        self._bases = [
            [basis[: self._rank].to(matrix) for basis, matrix in zip(*pair, strict=True)]
            for pair in zip(self._next_bases, self._matrices, strict=True)
        ]

    def _fitting_rank(self, nbytes: int) -> int:
        return max(1, min(RANK, (nbytes - self._rest_bytes) // max(1, self._row_bytes)))

    def _parts(self, index: int, vector: Tensor) -> tuple[Tensor, Sequence[Tensor]]:
        """Return views of the sketch of a buffer: the values that are sent as they are, and each product."""
        length, widths = sum(map(len, self._rest[index])), self._widths[index]
        return vector[:length], vector[length:].view(-1, sum(widths)).split(widths, dim=1) if widths else ()

    def _length(self, index: int, rank: int) -> int:
        return sum(map(len, self._rest[index])) + rank * sum(self._widths[index])

    def read(self) -> list[Tensor]:
        vectors = [rest[0].new_empty(self._length(index, self._rank)) for index, rest in enumerate(self._rest)]
        for index, vector in enumerate(vectors):
            rest, products = self._parts(index, vector)
            torch.cat(self._rest[index], out=rest)
            for basis, matrix, product in zip(self._bases[index], self._matrices[index], products, strict=True):
                matmul(basis, matrix, out=product)
        return vectors

    def cut(self, values: Sequence[Tensor], nbytes: int) -> list[Tensor]:
        rank = self._fitting_rank(nbytes)
        return [vector[: self._length(index, rank)].cpu() for index, vector in enumerate(values)]

    def learn(self, differences: Sequence[Tensor], sign: int) -> None:
        self._next_bases = [[basis_of(p, sign) for p in self._parts(i, d)[1]] for i, d in enumerate(differences)]
        self._next_matrices = [[matrix.T for matrix in own] for own in self._matrices]

    def add(self, differences: Sequence[Tensor], weight: float) -> None:
        for index, (views, difference) in enumerate(zip(self._rest, differences, strict=True)):
            rest, products = self._parts(index, difference.to(views[0].device))
            torch._foreach_add_(views, rest.split(list(map(len, views))), alpha=weight)
            for basis, matrix, product in zip(self._bases[index], self._matrices[index], products, strict=True):
                add_product_(matrix, basis[: len(product)].T, product, weight)


@lru_cache(maxsize=64)
def random_basis(length: int) -> Tensor:
    """Return `RANK` orthonormal rows, the same on all ranks."""
    return torch.linalg.qr(torch.from_numpy(generator("basis", length).standard_normal((length, RANK)))).Q.T


def basis_of(rows: Tensor, sign: int) -> Tensor:
    """Return `RANK` orthonormal rows in float64, of which the first ones span nearly what these rows do."""
    spanning, rows = JITTER * random_basis(rows.shape[1]), rows.double()
    if 0 < (norm := float(rows.norm())) < float("inf"):
        spanning[: len(rows)].add_(rows, alpha=sign / norm)
    return torch.linalg.qr(spanning.T).Q.T
