"""The state of optimizers, such as momenta, as the mean over replicas and by the names of parameters."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

__all__ = ["OptimizerState", "install", "mean"]

OptimizerState = dict[str, dict[str, Tensor]]
"""The tensors of an optimizer's state by name, for each parameter by name."""


def mean(model: nn.Module, states: Sequence[Mapping[str, Any]]) -> OptimizerState:
    """Return the mean state of the optimizers of all replicas.

    Args:
        model: names the parameters, in the order of the optimizers.
        states: what `state_dict` of each optimizer has returned; one may serve several replicas, `[rows, *shape]`.
    """
    named = list(model.named_parameters())
    rows: dict[tuple[str, str], list[Tensor]] = {}
    for state in states:
        # The optimizer of a rank holds frozen parameters too, that of the simulator does not.
        has_all = sum(len(group["params"]) for group in state["param_groups"]) == len(named)
        parameters = [(name, value.shape) for name, value in named if has_all or value.requires_grad]
        for index, entries in state["state"].items():
            if index >= len(parameters):
                return {}
            name, shape = parameters[index]
            for key, value in entries.items():
                if isinstance(value, Tensor):
                    is_one = value.shape in (shape, torch.Size())
                    rows.setdefault((name, key), []).append(value[None] if is_one else value)
    result: OptimizerState = {}
    for (name, key), values in rows.items():
        result.setdefault(name, {})[key] = torch.cat(values).double().mean(dim=0).to(values[0].dtype)
    return result


def install(optimizer: torch.optim.Optimizer, named: Iterable[tuple[str, Tensor]], state: OptimizerState) -> None:
    """Give an optimizer a state.

    Args:
        optimizer: a new one.
        named: its parameters by name, `[rows, *shape]` where it serves several replicas.
        state: what `mean` has returned; parameters without one start anew.
    """
    for name, parameter in named:
        for key, value in state.get(name, {}).items():
            full = value.expand(parameter.shape).to(parameter.device) if value.dim() else value
            optimizer.state[parameter][key] = full.clone()
