"""What a script writes into parameters between two steps, for methods that keep or publish copies of them.

Writes are found by their values: PyTorch's version counters miss those through `.data`, and count those that are taken
back, as after an evaluation with other weights.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.mixing.base import Buffers, assign
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.work import Work
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.tensors import norms

__all__ = ["EarlyAverage", "Write", "WriteDetector", "has_same_bits"]

REPLACING_PART = 0.1
"""A write replaces a parameter, or all of them, if it moves them by more than this part of their norm."""
WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
COMPARED_WORDS = 1 << 25
"""The number of words that a GPU compares at a time. Each needs a byte for its result."""

_memcmp = ctypes.CDLL(None).memcmp
_memcmp.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]


def has_same_bits(a: Tensor, b: Tensor) -> bool:
    """Return whether two contiguous vectors of one kind are equal, their NaNs too."""
    if not accelerator.is_on_device(a):
        # `torch.equal` compares one number at a time.
        return not _memcmp(a.data_ptr(), b.data_ptr(), a.nbytes)
    # On a GPU, `torch.equal` stores a result for each value, so we compare whole words, a piece at a time.
    first, second = as_words(a, b)
    pairs = zip(first.split(COMPARED_WORDS), second.split(COMPARED_WORDS), strict=True)
    return bool(torch.stack([(one == other).all() for one, other in pairs]).all())


def as_words(a: Tensor, b: Tensor) -> tuple[Tensor, Tensor]:
    """Return views of two contiguous tensors as vectors of the widest integers that their places and size allow."""
    offsets = [tensor.storage_offset() * tensor.itemsize for tensor in (a, b)]
    dtype = WORDS[math.gcd(max(WORDS), a.nbytes, *offsets)]
    return a.view(-1).view(dtype), b.view(-1).view(dtype)


class Write(NamedTuple):
    """A change that the script has made to the parameters x between two steps.

    Attributes:
        before: x at the end of the last step.
        after: x now.
        masks: which values were written.
        replaces: whether the write replaces values, as loading weights does. A small write, such as a clamp after each
            step, counts as part of the update instead, so that it does not undo an average in progress.
        replaced: the masks of the replaced values, if these are not all written values.
    """

    before: Buffers
    after: Buffers
    masks: Buffers
    replaces: bool
    replaced: Buffers = ()

    @property
    def replaced_masks(self) -> Buffers:
        """Which values are replaced, if `replaces` is True."""
        return self.replaced or self.masks

    def apply(self, kept: Buffers, scale: float | Tensor = 1.0) -> None:
        """Repeat the write in another version of `scale * x`. A small write is added to it as a difference.

        A value that is not finite is overwritten in any case. After a rollback, the NaN of another rank would otherwise
        come back with an average that was in progress.
        """
        for index, values in enumerate(kept):
            after = scale * self.after[index]
            old = values.to(after.device)
            new = after + (old - scale * self.before[index])
            if self.replaces:
                new = torch.where(self.replaced_masks[index], after, new)
            new = torch.where(self.masks[index], new, old)
            values.copy_(torch.where(old.isfinite(), new, after))

    def shift(self, kept: Buffers) -> None:
        """Add the change of x to another version of x, so that their difference is preserved."""
        self._replace(replaces=False).apply(kept)


class WriteDetector:
    """Compares x with what it was after the last step.

    Args:
        memory: where that is kept (default: in new vectors).
        slots: of the parameters in x (default: each vector counts as one parameter).

    Example:
        >>> x, kept, detector = [torch.zeros(2)], [torch.ones(2)], WriteDetector()
        >>> detector.remember(x)
        >>> x[0][1] = 7
        >>> detector.find(x).apply(kept)
        >>> kept
        [tensor([1., 7.])]
    """

    def __init__(self, memory: Buffers = (), slots: Sequence[Slot] = ()) -> None:
        self.memory = memory
        self.slots = slots
        self.is_watching = False
        self._declared: set[Slot] = set()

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
            return None
        masks = [after != before for after, before in zip(x, self.memory, strict=True)]
        for slot in self._declared:
            slot.view(masks).fill_(True)
        changes = torch._foreach_sub(list(x), list(self.memory))
        if is_large(math.hypot(*norms(changes)), math.hypot(*norms(self.memory))):
            return Write(self.memory, x, masks, True)
        slots = self._declared.union(self._large_changes(changes))
        if not slots:
            return Write(self.memory, x, masks, False)
        replaced = [torch.zeros_like(mask) for mask in masks]
        for slot in slots:
            slot.view(replaced).copy_(slot.view(masks))
        return Write(self.memory, x, masks, True, replaced)

    def _large_changes(self, changes: Buffers) -> list[Slot]:
        """Return the parameters that these changes replace."""
        sizes = norms([slot.view(changes) for slot in self.slots])
        old_sizes = norms([slot.view(self.memory) for slot in self.slots])
        return [slot for slot, size, old in zip(self.slots, sizes, old_sizes, strict=True) if is_large(size, old)]

    def state_dict(self) -> dict[str, Any]:
        """Return what finds the same writes after a restart."""
        return {"left": [kept.clone() for kept in self.memory] if self.is_watching else []}

    def load_state_dict(self, state: Mapping[str, Any], x: Buffers) -> None:
        """Continue where `state_dict` was taken, on the devices of x."""
        # Weights that are broadcast after loading belong to the state.
        self._declared.clear()
        if state["left"]:
            self.memory = [left.to(buffer, copy=True) for left, buffer in zip(state["left"], x, strict=True)]
            self.is_watching = True


class EarlyAverage:
    """An average that was started before the step that needs it.

    Args:
        work: the running average.
        slots: the places of the parameters, if `work` has started from a copy of them. The script cannot write to the
            algorithm's own vectors.
    """

    def __init__(self, work: Work, slots: Sequence[Slot] | None = None) -> None:
        self.work = work
        self._detector = WriteDetector(slots=slots or ())
        if slots is not None:
            self._detector.watch(work.source)

    def apply(self, x: Buffers, traffic: Traffic) -> None:
        """Replace x by the result. What the script has written in the meantime counts as written after the average."""
        with traffic.timed():
            # Searching before the wait lets a slow link hide the search too.
            write = self._detector.find(x)
        result = self.work.wait()
        with traffic.timed():
            if write:
                write.apply(result)
            assign(x, result)


def is_large(change: float, norm: float) -> bool:
    """Return whether a change replaces values of this norm; a change from or to NaN does."""
    return not (math.isfinite(change) and change <= REPLACING_PART * norm)
