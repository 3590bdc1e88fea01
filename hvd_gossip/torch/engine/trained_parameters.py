"""Which parameters of an optimizer are averaged: those that it updates, until their last update has been averaged."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

__all__ = ["TrainedParameters", "parameter_keys", "parameters_of"]


def parameters_of(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Return all parameters of an optimizer, each once. The index of a parameter in this list is its *position*."""
    return list({id(p): p for group in optimizer.param_groups for p in group["params"]}.values())


def parameter_keys(state_dict: Mapping[str, Any]) -> list[Any]:
    """Return the positions or names that stand for the parameters in an optimizer's state dict, in their order."""
    return [key for group in state_dict["param_groups"] for key in group["params"]]


class TrainedParameters:
    """Finds the same parameters on all ranks, also on those that have no gradients in a step.

    PyTorch's optimizers update every parameter that has a gradient, even if the script has frozen it again before the
    step, as the training loops of GANs do.

    Args:
        optimizer: before its first step.

    Attributes:
        unaveraged: by position, the last step that updated a parameter, if no average has followed that step yet.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.unaveraged: dict[int, int] = {}
        self._updated = [position for position, p in enumerate(parameters_of(optimizer)) if p.requires_grad]
        self._updated_while_frozen: list[int] = []

    def initial(self, optimizer: torch.optim.Optimizer) -> list[Tensor]:
        """Return the parameters before the first step; gradients that are left from earlier do not count."""
        parameters = parameters_of(optimizer)
        return [parameters[position] for position in self._updated]

    def find(self, optimizer: torch.optim.Optimizer) -> list[Tensor]:
        """Return the parameters that the next step averages."""
        parameters = parameters_of(optimizer)
        if all(parameter.requires_grad for parameter in parameters):
            return parameters
        positions = self.unaveraged.keys() | self._find_updated(parameters)
        return [parameter for position, parameter in enumerate(parameters) if position in positions]

    def _find_updated(self, parameters: list[Tensor]) -> list[int]:
        """Return the positions of the parameters that any rank may update in this step."""
        trainable = {position for position, p in enumerate(parameters) if p.requires_grad}
        with_gradient = {position for position, p in enumerate(parameters) if p.grad is not None}
        updated = trainable | with_gradient
        if not trainable:
            # The script unfreezes parameters only for its backward passes, so the flags say nothing.
            updated.update(self._updated)
        elif not with_gradient:
            # This rank has no data, and the others probably do what they did in the last step.
            updated.update(self._updated_while_frozen)
        return sorted(position for position in updated if position < len(parameters))

    def begin_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Remember which parameters this step updates."""
        parameters = parameters_of(optimizer)
        if all(parameter.requires_grad for parameter in parameters):
            self._updated = list(range(len(parameters)))
            self._updated_while_frozen = []
        else:
            self._updated = self._find_updated(parameters)
            self._updated_while_frozen = [i for i in self._updated if not parameters[i].requires_grad]

    def end_step(self, step_count: int, averaged_steps: int) -> None:
        """Note that so many steps have been taken, and that an average has followed so many of them."""
        if averaged_steps >= step_count:
            self.unaveraged = {}
            return
        last_steps: Mapping[int, int] = self.unaveraged | dict.fromkeys(self._updated, step_count)
        self.unaveraged = {position: step for position, step in last_steps.items() if step > averaged_steps}
