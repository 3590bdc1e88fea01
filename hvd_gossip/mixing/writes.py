"""What a script writes into parameters between two steps, for methods that keep or publish copies of them.

Writes are found by their values: PyTorch's version counters miss those through `.data`, and count those that are taken
back, as after an evaluation with other weights.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.mixing.base import Buffers, assign
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.utils import accelerator

__all__ = ["Write", "WriteDetector", "has_same_bits"]

REGULAR_WRITES, REGULAR_STEPS, REGULAR_GROWTH = 8, 100, 10
"""Writes are regular after so many, each at most so many steps after the last, and at most so many times as large."""
REGULAR_PART = 0.25
"""A write is never regular that is larger than this part of the norm of x."""

_memcmp = ctypes.CDLL(None).memcmp
_memcmp.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]


def has_same_bits(a: Tensor, b: Tensor) -> bool:
    """Return whether two contiguous vectors of one kind are equal, their NaNs too."""
    if not accelerator.is_on_device(a):
        # `torch.equal` compares one number at a time.
        return not _memcmp(a.data_ptr(), b.data_ptr(), a.nbytes)
    return torch.equal(a.view(torch.uint8), b.view(torch.uint8))


class Write(NamedTuple):
    """A change of x that no step has made.

    Attributes:
        before: x as the last step has left it.
        after: x now.
        masks: which values were written.
        replaces: whether they replace what was there, as loaded weights do. Regular writes, such as a clamp after each
            step, are a part of the update instead: they must not undo what is under way again and again.
    """

    before: Buffers
    after: Buffers
    masks: Buffers
    replaces: bool

    def apply(self, kept: Buffers, scale: float | Tensor = 1.0) -> None:
        """Write the same into another version of `scale * x`; a regular write moves it as far as it has moved x."""
        for values, before, after, mask in zip(kept, self.before, self.after, self.masks, strict=True):
            old = values.to(after.device)
            new = scale * after if self.replaces else scale * after + (old - scale * before)
            values.copy_(torch.where(mask, new, old))

    def shift(self, kept: Buffers) -> None:
        """Move another version of x as far as x has moved, so that their difference stays."""
        self._replace(replaces=False).apply(kept)


class WriteDetector:
    """Compares x with what it was after the last step.

    Args:
        memory: where that is kept (default: in new vectors).

    Example:
        >>> x, kept, detector = [torch.zeros(2)], [torch.ones(2)], WriteDetector()
        >>> detector.remember(x)
        >>> x[0][1] = 7
        >>> detector.find(x).apply(kept)
        >>> kept
        [tensor([1., 7.])]
    """

    def __init__(self, memory: Buffers = ()) -> None:
        self.memory, self.is_watching = memory, False
        self._declared: set[Slot] = set()
        self._writes, self._quiet_steps, self._largest = 0, 0, 0.0

    def remember(self, x: Buffers) -> None:
        """Take x as it is for what a step has left."""
        self.memory = self.memory or [torch.empty_like(buffer) for buffer in x]
        assign(self.memory, x)
        self.is_watching = True
        self._declared.clear()

    def watch(self, copy: Buffers) -> None:
        """Take a copy of x that somebody else has made for what a step has left."""
        self.memory, self.is_watching = copy, True

    def declare(self, slots: Iterable[Slot]) -> None:
        """Let these parameters count as replaced even if their values stay, as at the root of a broadcast."""
        self._declared.update(slots)

    def find(self, x: Buffers) -> Write | None:
        """Return what has been written since `remember`; it holds until that is called again."""
        if not self.is_watching or (not self._declared and all(map(has_same_bits, x, self.memory))):
            self._quiet_steps += 1
            return None
        masks = [after != before for after, before in zip(x, self.memory, strict=True)]
        for slot in self._declared:
            slot.view(masks).fill_(True)
        return Write(self.memory, x, masks, bool(self._declared) or not self._is_regular(x))

    def _is_regular(self, x: Buffers) -> bool:
        """Count a write, and return whether it is one of many like it."""
        size = math.hypot(*(float(torch.dist(after, before)) for after, before in zip(x, self.memory, strict=True)))
        if self._quiet_steps >= REGULAR_STEPS:
            self._writes, self._largest = 0, 0.0
        limit = min(REGULAR_GROWTH * self._largest, REGULAR_PART * math.hypot(*(float(b.norm()) for b in x)))
        is_regular = self._writes >= REGULAR_WRITES and size <= limit
        # A large write is forgotten by and by, so that the next one stands out too.
        self._largest = max(self._largest / 2, size) if math.isfinite(size) else 0.0
        self._writes, self._quiet_steps = self._writes + 1, 0
        return is_regular

    def state_dict(self) -> dict[str, Any]:
        """Return what finds the same writes after a restart."""
        left = [kept.clone() for kept in self.memory] if self.is_watching else []
        return {"left": left, "history": [self._writes, self._quiet_steps, self._largest]}

    def load_state_dict(self, state: Mapping[str, Any], x: Buffers) -> None:
        """Continue where `state_dict` was taken, on the devices of x."""
        self._writes, self._quiet_steps, self._largest = state["history"]
        if state["left"]:
            self.memory = [left.to(buffer, copy=True) for left, buffer in zip(state["left"], x, strict=True)]
            self.is_watching = True
