"""Tells what a script has done to its gradients from PyTorch's version counters, without reading any values."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from operator import is_, sub
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.utils.torch_internals import version_of

__all__ = ["ASSIGNED", "REMOVED", "Changes", "Stamps", "copy_gradients"]

REMOVED = -1
ASSIGNED = -2

with torch.inference_mode(False):
    _MISSING = torch.empty(0, device="cpu")
"""Stands for a missing gradient, so that whole lists can be given to built-in functions, which is much faster."""


class Changes(NamedTuple):
    """What has become of some gradients.

    Attributes:
        writes: For each parameter, the number of writes to its gradient, or `REMOVED` or `ASSIGNED`.
        are_gone: Whether there were gradients, and none of these tensors is left.
    """

    writes: tuple[int, ...] = ()
    are_gone: bool = False


class Stamps:
    """Remembers which tensors are the gradients of some parameters, and their versions.

    It keeps these tensors alive, because PyTorch cannot convert a model whose gradients have weak references.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._take()

    def _take(self) -> None:
        self._gradients = self._find_gradients()
        self._versions = versions_of(self._gradients)
        self._ids: set[int] | None = None

    def _find_gradients(self) -> list[Tensor]:
        return [_MISSING if (gradient := p.grad) is None else gradient for p in self._parameters]

    def compare(self) -> Changes:
        """Return the changes since the stamps were taken."""
        gradients = self._find_gradients()
        writes = tuple(map(sub, versions_of(gradients), self._versions))
        are_same = list(map(is_, gradients, self._gradients))
        if all(are_same):
            return Changes(writes)
        others = [REMOVED if gradient is _MISSING else ASSIGNED for gradient in gradients]
        writes = tuple(own if is_same else other for own, is_same, other in zip(writes, are_same, others, strict=True))
        are_left = (is_same and gradient is not _MISSING for is_same, gradient in zip(are_same, gradients, strict=True))
        return Changes(writes, are_gone=not any(are_left))

    def cover(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether these parameters have stamped gradients, in a time that depends only on their number."""
        self._ids = self._ids or set(map(id, self._gradients))
        return self._ids.issuperset([id(parameter.grad) for parameter in parameters])

    @contextmanager
    def ignoring_writes(self) -> Iterator[None]:
        """Stamp the gradients anew afterwards, unless they have changed before."""
        were_changed = self.have_changed
        yield
        if not were_changed:
            self._take()

    @property
    def have_changed(self) -> bool:
        """Whether a gradient was removed or assigned, or PyTorch has counted a write to it."""
        return any(self.compare().writes)


def versions_of(gradients: Sequence[Tensor]) -> list[int]:
    try:
        return list(map(version_of, gradients))
    except RuntimeError:
        # An inference tensor has no version counter, and is read-only outside of inference mode.
        return [0 if gradient.is_inference() else version_of(gradient) for gradient in gradients]


def copy_gradients(parameters: Sequence[Tensor]) -> list[Tensor | None]:
    """Return a copy of the gradient of each parameter that has one."""
    return [None if parameter.grad is None else parameter.grad.detach().clone() for parameter in parameters]
