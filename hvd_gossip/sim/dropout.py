"""Dropout under `torch.func.vmap`, with the masks that each replica's rank would draw.

On a CPU, dropout fills a tensor with `bernoulli_`, in the order of its memory. `vmap` does not keep that order, so
`MaskRecorder` notes it in a pass of one plain replica, and `ReplicaMasks` follows it for all replicas. Both are
dispatch modes, because a function mode does not see the dropout inside of PyTorch's attention.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.utils.torch_internals import TorchDispatchMode

__all__ = ["MaskLayout", "MaskRecorder", "ReplicaMasks"]

FILL = torch.ops.aten.bernoulli_.float
DRAW = torch.ops.aten.bernoulli.p
"""Under `vmap`, dropout outside of attention calls this operator instead of `FILL`."""


class MaskLayout(NamedTuple):
    """The shape and the strides of a dropout mask on a rank."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]


class MaskRecorder(TorchDispatchMode):
    """Notes the masks that a plain replica draws.

    Attributes:
        layouts: those of the masks, in the order in which they were drawn.
    """

    def __init__(self) -> None:
        super().__init__()
        self.layouts: list[MaskLayout] = []

    def __torch_dispatch__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        options = options or {}
        # A trial restores only the global generators.
        if options.get("generator") is not None:
            raise RuntimeError("the model has its own source of randomness")
        if function is FILL and arguments[0].is_cpu:
            dense = torch.empty_like(arguments[0])
            self.layouts.append(MaskLayout(tuple(dense.shape), dense.stride()))
        return function(*arguments, **options)


class ReplicaMasks(TorchDispatchMode):
    """Draws each replica's masks from its own generator, for a call of `vmap(randomness="different")`.

    Args:
        layouts: what `MaskRecorder` has noted.
        generators: one for each replica of the call.

    Raises:
        RuntimeError: the call draws other random numbers, or not all of these masks.
    """

    def __init__(self, layouts: Sequence[MaskLayout], generators: Sequence[torch.Generator]) -> None:
        super().__init__()
        self._layouts = deque(layouts)
        self._generators = generators

    def __torch_dispatch__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        options = options or {}
        if torch.Tag.nondeterministic_seeded not in function.tags:
            return function(*arguments, **options)
        if function not in (FILL, DRAW) or options.get("generator") is not None:
            raise RuntimeError(f"the randomness of {function} is not that of dropout")
        masks = self._draw(*arguments)
        return masks if function is DRAW else arguments[0].copy_(masks)

    def __exit__(self, kind: Any, error: Any, traceback: Any) -> None:
        super().__exit__(kind, error, traceback)
        if error is None and self._layouts:
            raise RuntimeError("the randomness under vmap lacks a mask of a plain replica")

    def _draw(self, like: Tensor, probability: float = 0.5) -> Tensor:
        """Return the next mask of all replicas, stacked."""
        if not self._layouts or like.shape != (len(self._generators), *self._layouts[0].shape):
            raise RuntimeError("the randomness under vmap has a mask that a plain replica lacks")
        strides = self._layouts.popleft().strides
        masks = like.new_empty_strided(like.shape, (like[0].numel(), *strides))
        for mask, generator in zip(masks, self._generators, strict=True):
            mask.bernoulli_(probability, generator=generator)
        return masks
