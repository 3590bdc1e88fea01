"""The average of two learners in memory that both share, and the two halves of one that is sent."""

from __future__ import annotations

import ctypes

import torch
from torch import Tensor

from hvd_gossip.asynchronous.momentum import Momentum
from hvd_gossip.comm.asynchronous.memory import SLICE_BYTES, Learner, library
from hvd_gossip.mixing.dtypes import accumulation_dtype, as_real, drop_non_finite

__all__ = ["PairwiseAverage"]

FUNCTIONS = {torch.float32: "average_float32", torch.float64: "average_float64"}


class PairwiseAverage:
    """`x, y <- x + w (y - x), y - w (y - x)`, slice by slice; with a momentum, that of A²CiD² besides.

    Args:
        weight: w.
        momentum: its constants, or None.
    """

    def __init__(self, weight: float, momentum: Momentum | None = None) -> None:
        self._weight = weight
        self.set_momentum(momentum)

    def set_momentum(self, momentum: Momentum | None) -> None:
        """Use the constants of another graph."""
        self._momentum = momentum
        self._ratio = momentum.ratio(self._weight) if momentum else 0.0

    def take_flow(self, learner: Learner) -> float:
        """Return the part of its momentum that a learner takes in this exchange, for the time since the last one."""
        return self._momentum.flow(learner.take_steps()) if self._momentum else 0.0

    def average(self, a: Learner, b: Learner, replaced: tuple[int, int] = (0, 0)) -> None:
        """Average two learners that are held, as long as their stamps tell these replacements."""
        flows = self.take_flow(a), self.take_flow(b)
        for index, buffer in enumerate(a.buffers):
            if buffer.pair[0].dtype.to_real() in FUNCTIONS:
                self._average_compiled(a, b, index, flows, replaced)
            else:
                self._average_by_torch(a, b, index, flows, replaced)

    def _average_compiled(
        self, a: Learner, b: Learner, index: int, flows: tuple[float, float], replaced: tuple[int, int]
    ) -> None:
        x, y = a.buffers[index], b.buffers[index]
        real = as_real(x.pair[0])
        function = getattr(library(), FUNCTIONS[real.dtype])
        function(
            a.address,
            b.address,
            *[(ctypes.c_void_p * 2)(*map(Tensor.data_ptr, buffer.pair)) for buffer in (x, y)],
            *[ctypes.c_void_p(buffer.moved.ctypes.data) for buffer in (x, y)],
            ctypes.c_size_t(len(real)),
            ctypes.c_size_t(SLICE_BYTES // real.itemsize),
            ctypes.c_double(self._weight),
            *[ctypes.c_void_p(b.momentum.data_ptr() if b.momentum is not None else None) for b in (x, y)],
            *map(ctypes.c_double, (*flows, self._ratio)),
            *map(ctypes.c_int64, replaced),
        )

    def _average_by_torch(
        self, a: Learner, b: Learner, index: int, flows: tuple[float, float], replaced: tuple[int, int]
    ) -> None:
        """Do the same where the compiled functions lack the dtype."""
        for number in range(len(a.buffers[index].moved)):
            slices = slice(number, number + 1)
            library().lock_pair(a.address, b.address)
            try:
                if (a.stamp.replaced, b.stamp.replaced) != replaced:
                    return
                x, y = self.flow(a, index, slices, flows[0]), self.flow(b, index, slices, flows[1])
                move = self.difference(x, y)
                self.move(a, index, slices, move)
                self.move(b, index, slices, -move)
            finally:
                library().unlock_pair(a.address, b.address)

    def difference(self, x: Tensor, y: Tensor) -> Tensor:
        """Return `w (y - x)` in float32 or better, and 0 where that is not finite."""
        dtype = accumulation_dtype(x.dtype)
        return drop_non_finite((y.to(dtype) - x.to(dtype)).mul_(self._weight))

    def flow(self, learner: Learner, index: int, slices: slice, flow: float) -> Tensor:
        """Return the newest values of some slices, after they have taken this part of their momentum."""
        buffer, x = learner.buffers[index], learner.newest(index, slices)
        if flow and buffer.momentum is not None:
            momentum = buffer.momentum[buffer.values(slices)]
            x.add_(momentum, alpha=flow)
            momentum.mul_(1 - 2 * flow)
        return x

    def move(self, learner: Learner, index: int, slices: slice, difference: Tensor) -> None:
        """Let some slices move by a difference, and their momentum along."""
        buffer, x = learner.buffers[index], learner.newest(index, slices)
        x.add_(difference)
        if buffer.momentum is not None:
            momentum = buffer.momentum[buffer.values(slices)]
            momentum.copy_(momentum + self._ratio * difference)

    def flow_all(self, learner: Learner) -> None:
        """Let the owner, who has locked its values, take its momentum up to now."""
        flow = self.take_flow(learner)
        for index, buffer in enumerate(learner.buffers):
            self.flow(learner, index, slice(0, len(buffer.moved)), flow)
