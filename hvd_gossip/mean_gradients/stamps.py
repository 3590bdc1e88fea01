"""Tells what a script has done to its gradients from PyTorch's version counters, without reading any values."""

from __future__ import annotations

import weakref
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
    """Remembers which tensors are the gradients of some parameters, and their versions. It keeps none of them alive."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._references, self._versions = self._read()

    def _read(self) -> tuple[list[weakref.ref[Tensor]], list[int]]:
        gradients = [_MISSING if (gradient := p.grad) is None else gradient for p in self._parameters]
        # As long as a weak reference exists, Python returns the same one again.
        return list(map(weakref.ref, gradients)), list(map(version_of, gradients))

    def compare(self) -> Changes:
        """Return the changes since the stamps were taken."""
        references, versions = self._read()
        writes = tuple(map(sub, versions, self._versions))
        if all(map(is_, references, self._references)):
            return Changes(writes)
        missing = weakref.ref(_MISSING)
        pairs = list(zip(references, self._references, strict=True))
        others = [REMOVED if new is missing else ASSIGNED for new in references]
        writes = tuple(w if new is old else other for w, (new, old), other in zip(writes, pairs, others, strict=True))
        return Changes(writes, are_gone=not any(new is old and new is not missing for new, old in pairs))

    @contextmanager
    def ignoring_writes(self) -> Iterator[None]:
        """Stamp the gradients anew afterwards, unless they have changed before."""
        were_changed = self.have_changed
        yield
        if not were_changed:
            self._references, self._versions = self._read()

    @property
    def have_changed(self) -> bool:
        """Whether a gradient was removed or assigned, or PyTorch has counted a write to it."""
        return any(self.compare().writes)


def copy_gradients(parameters: Sequence[Tensor]) -> list[Tensor | None]:
    """Return a copy of the gradient of each parameter that has one."""
    return [None if parameter.grad is None else parameter.grad.detach().clone() for parameter in parameters]
