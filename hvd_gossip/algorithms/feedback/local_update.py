"""The update of a torch optimizer, lengthened by the gain, and the correction of its momentum after an average."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.utils import accelerator

__all__ = ["LocalUpdate", "Trained", "fill_missing_gradients", "trained_parameters", "whole_of"]

MIN_SINGLE_LENGTH = 1 << 14
"""Smaller tensors are corrected together, since a call would take longer than their arithmetic."""


class Trained(NamedTuple):
    """A parameter that an optimizer trains.

    Attributes:
        position: its place among all parameters of the optimizer, which stays when others are frozen or added.
        parameter: the tensor.
        group_index: the index of its parameter group.
    """

    position: int
    parameter: Tensor
    group_index: int


def whole_of(parameter: Tensor) -> Tensor:
    """Return the sharded parameter of which this is a rank's shard, or else the parameter itself."""
    return getattr(parameter, "whole", parameter)


def trained_parameters(optimizer: torch.optim.Optimizer, ids: Collection[int] | None = None) -> list[Trained]:
    """Return the parameters with these ids, or those that are not frozen; tied ones count once, empty ones not."""
    pairs = [(p, index) for index, group in enumerate(optimizer.param_groups) for p in group["params"]]
    found: dict[int, Trained] = {}
    for position, (parameter, index) in enumerate(pairs):
        is_trained = parameter.requires_grad if ids is None else id(parameter) in ids
        if is_trained and whole_of(parameter).numel():
            # An empty shard has no address.
            key = parameter.data_ptr() if parameter.numel() else id(parameter)
            found.setdefault(key, Trained(position, parameter, index))
    return list(found.values())


def fill_missing_gradients(optimizer: torch.optim.Optimizer, trained: Sequence[Trained]) -> list[Tensor]:
    """Give a replica that has run out of data gradients of zero, as Horovod does; return their parameters.

    Its momentum holds a part of the mean momentum, which would be lost to the others if it took no steps.
    """
    has_gradient = any(t.parameter.grad is not None for t in trained)
    if has_gradient or not isinstance(optimizer, optimizer_kinds.WITH_MOMENTUM):
        return []
    filled = [t.parameter for t in trained if t.parameter.requires_grad and optimizer.state.get(t.parameter)]
    for parameter in filled:
        parameter.grad = torch.zeros_like(parameter)
    return filled


class Correction(NamedTuple):
    """`m <- m + factor sqrt(v) (before - x)`, due when the average of the parameter x has arrived."""

    parameter: Tensor
    before: Tensor
    momentum: Tensor
    squares: Tensor | None
    factor: float


class LocalUpdate:
    """Changes what one optimizer does to its parameters. The gain and the correction share one copy of them."""

    def __init__(self) -> None:
        self._copies: dict[int, Tensor] = {}
        self._scaled: list[tuple[Tensor, Tensor, float]] = []
        self._corrections: list[Correction] = []

    def _copy_for(self, trained: Trained) -> Tensor:
        """Return the memory for a copy of a parameter."""
        parameter = trained.parameter
        copy = self._copies.get(trained.position)
        kind = (parameter.shape, parameter.dtype, parameter.device)
        if copy is None or (copy.shape, copy.dtype, copy.device) != kind:
            with torch.inference_mode(False):
                copy = self._copies[trained.position] = torch.empty_like(parameter, requires_grad=False)
        return copy

    def begin(self, optimizer: torch.optim.Optimizer, stepping: Iterable[Trained], gains: Sequence[float]) -> None:
        """Before the optimizer's step, remember where weight decay alone would take the parameters."""
        self._scaled = []
        for index, group in enumerate(optimizer.param_groups):
            members = [t for t in stepping if t.group_index == index and gains[t.position] != 1]
            if not members:
                continue
            copies = list(map(self._copy_for, members))
            copy_scaled(copies, [t.parameter for t in members], optimizer_kinds.decay_factor(optimizer, group))
            self._scaled += [(t.parameter, copy, gains[t.position]) for t, copy in zip(members, copies, strict=True)]

    def apply_gain(self) -> None:
        """After the optimizer's step, multiply the rest of each update by its gain."""
        if self._scaled:
            parameters, copies, gains = zip(*self._scaled, strict=True)
            torch._foreach_lerp_(parameters, copies, [1 - gain for gain in gains])
            self._scaled = []

    def prepare_correction(
        self,
        optimizer: torch.optim.Optimizer,
        stepping: Iterable[Trained],
        gains: Sequence[float],
        factors: Sequence[float],
    ) -> None:
        """Remember the parameters before their average.

        Args:
            optimizer: has taken its step.
            stepping: the parameters that it has updated; the momentum of others would grow without decaying.
            gains: by position.
            factors: for each parameter group, the share of the average that is fed back, over the learning rate.
        """
        self._corrections = []
        for trained in stepping:
            group = optimizer.param_groups[trained.group_index]
            form = optimizer_kinds.step_per_momentum(optimizer, group, optimizer.state.get(trained.parameter, {}))
            if form and factors[trained.group_index]:
                momentum, squares, scale = form
                factor = factors[trained.group_index] / (scale * gains[trained.position])
                self._corrections.append(
                    Correction(trained.parameter, self._copy_for(trained), momentum, squares, factor)
                )
        if self._corrections:
            torch._foreach_copy_([c.before for c in self._corrections], [c.parameter for c in self._corrections])

    def correct_momentum(self, arrived: Collection[int] | None = None) -> None:
        """Feed the average back into the momentum: of the parameters with these ids, or of all that are left."""
        due = [c for c in self._corrections if arrived is None or id(c.parameter) in arrived]
        self._corrections = [c for c in self._corrections if arrived is not None and id(c.parameter) not in arrived]
        together = []
        for correction in due:
            # A GPU wants few kernels. On a CPU, one large tensor at a time stays in the cache and needs less memory.
            if correction.before.numel() < MIN_SINGLE_LENGTH or accelerator.is_on_device(correction.before):
                together.append(correction)
            else:
                apply_corrections([correction])
        if together:
            apply_corrections(together)


def copy_scaled(copies: list[Tensor], parameters: list[Tensor], factor: Any) -> None:
    """Set `copy <- factor parameter`, in few kernels on a GPU and in one pass on a CPU; None stands for 1."""
    if factor is None or accelerator.is_on_device(parameters[0]):
        torch._foreach_copy_(copies, parameters)
        if factor is not None:
            torch._foreach_mul_(copies, factor)
        return
    for copy, parameter in zip(copies, parameters, strict=True):
        torch.mul(parameter, factor, out=copy)


def apply_corrections(batch: Sequence[Correction]) -> None:
    """Apply corrections of one optimizer, which all have second moments or all have none."""
    parameters, differences, momenta, squares, factors = zip(*batch, strict=True)
    torch._foreach_sub_(differences, parameters)
    if squares[0] is not None:
        torch._foreach_addcmul_(momenta, differences, torch._foreach_sqrt(squares), factors)
    elif len(set(factors)) == 1:
        torch._foreach_add_(momenta, differences, alpha=factors[0])
    else:
        torch._foreach_mul_(differences, factors)
        torch._foreach_add_(momenta, differences)
