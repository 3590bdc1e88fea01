"""Lets the short last group of an accumulation clip the mean gradient, as the full groups do.

Clipping is local until the declared passes are complete, and only the step shows that no more passes follow. So a rank
keeps its unclipped gradients, and the step repeats the script's calls on their mean.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor

from hvd_gossip.mean_gradients.stamps import Stamps, copy_gradients

__all__ = ["ShortGroup"]


class ShortGroup:
    """The calls that have clipped a rank's own gradients since its last backward pass."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._gradients = copy_gradients(parameters)
        self._stamps = Stamps(parameters)
        self._calls: list[Callable[[], object]] = []
        self._has_other_edits = False

    def clip[T](self, local: Callable[[], T], again: Callable[[], object]) -> T:
        """Clip the rank's own gradients, and remember the function that repeats this."""
        self._has_other_edits |= self._stamps.have_changed
        result = local()
        self._stamps = Stamps(self._parameters)
        self._calls.append(again)
        return result

    @property
    def can_repeat(self) -> bool:
        """Whether nothing but these calls has changed the gradients."""
        return not (self._has_other_edits or self._stamps.have_changed)

    def repeat(self) -> None:
        """Make all calls again on the unclipped gradients."""
        for parameter, gradient in zip(self._parameters, self._gradients, strict=True):
            if parameter.grad is not None and gradient is not None:
                parameter.grad.copy_(gradient)
        self._gradients.clear()
        for call in self._calls:
            call()
