"""Calls of PyTorch's clipping functions that gossip applies to the mean gradient once that has arrived."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.clipping import clip_factor
from hvd_gossip.algorithms.feedback.trained import wholes_of
from hvd_gossip.torch.engine.parameters import OptimizerParameters
from hvd_gossip.torch.engine.trained_parameters import parameters_of

__all__ = ["DeferredCall", "DeferredClipping", "Norm", "apply_calls", "as_number"]


class Norm(NamedTuple):
    """The norm by which a script clips, its order, and the number of gradients that it covers, if that is known."""

    value: Tensor
    type: float
    gradients: int | None


class DeferredCall(NamedTuple):
    """A call, in terms that mean the same on all ranks.

    Attributes:
        positions: The positions of its parameters in the optimizer, or None if it clips all gradients.
        limit: The largest norm or value.
        norm_type: The order of the norm, or None if it clips by value.
        is_partial: Whether the norm may also cover other gradients, such as those of a second optimizer.
    """

    positions: tuple[int, ...] | None
    limit: float
    norm_type: float | None
    is_partial: bool


class DeferredClipping:
    """Collects the calls of one step.

    Attributes:
        calls: The calls so far.
        norm_ratio: The norm of the last partial call, divided by the norm of this optimizer's part; or 0. The ratio
            carries over to the mean, whose other parts this optimizer does not know.
        has_mean: Whether the gradients already hold the mean, so that later calls need not be deferred.
    """

    def __init__(self, parameters: OptimizerParameters) -> None:
        self._parameters = parameters
        self.forget()

    def forget(self) -> None:
        """Begin with a new gradient."""
        self.calls: list[DeferredCall] = []
        self.norm_ratio = 0.0
        self.has_mean = False

    def concerns(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether the optimizer trains any of these parameters."""
        return not set(map(id, parameters)).isdisjoint(map(id, self._parameters.wholes))

    def add(self, parameters: Sequence[Tensor], limit: float, norm: Norm | None) -> list[Tensor]:
        """Note a call that clips by a norm, or else by value. Return its parameters that belong to others."""
        own = wholes_of(parameters_of(self._parameters.optimizer))
        given = set(map(id, parameters))
        positions = tuple(position for position, parameter in enumerate(own) if id(parameter) in given)
        gradients = [gradient for position in positions if (gradient := own[position].grad) is not None]
        # Scripts often pass only the parameters with a gradient, which differ between ranks.
        clips_all = len(gradients) == sum(parameter.grad is not None for parameter in own)
        is_partial = norm is not None and norm.gradients != len(gradients)
        if norm and is_partial and gradients:
            part = as_number(torch.nn.utils.get_total_norm(gradients, norm.type))
            ratio = as_number(norm.value) / part if part else 0.0
            self.norm_ratio = ratio if math.isfinite(ratio) else 0.0
        self.calls.append(DeferredCall(None if clips_all else positions, limit, norm and norm.type, is_partial))
        own_ids = set(map(id, own))
        return [parameter for parameter in parameters if id(parameter) not in own_ids]


def apply_calls(calls: Sequence[DeferredCall], means: Mapping[int, Tensor], norm_ratio: float) -> Tensor | float:
    """Clip the gradients of some tensors, which are given by position. Return the factor that all of them got."""
    factor: Tensor | float = 1.0
    for positions, limit, norm_type, is_partial in calls:
        chosen = means.values() if positions is None else [means[at] for at in positions if at in means]
        tensors = [tensor for tensor in chosen if tensor.grad is not None]
        if not tensors:
            continue
        if norm_type is None:
            torch.nn.utils.clip_grad_value_(tensors, limit)
            continue
        gradients: list[Any] = [tensor.grad for tensor in tensors]
        norm = torch.nn.utils.get_total_norm(gradients, norm_type)
        if is_partial and norm_ratio:
            norm = norm * norm_ratio
        torch.nn.utils.clip_grads_with_norm_(tensors, limit, norm)
        if positions is None:
            factor = factor * clip_factor(whole_value(norm), limit)
    return factor


def whole_value(norm: Any) -> Any:
    """Return the norm of sharded gradients as a plain tensor, and any other as it is."""
    return norm.full_tensor() if hasattr(norm, "full_tensor") else norm


def as_number(value: Tensor | float) -> float:
    """Return a norm or a factor as a number. This waits for a GPU."""
    return float(whole_value(value))
