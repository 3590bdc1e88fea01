"""What state dicts leave out, but a restarted script needs: frozen parameters, training modes and parameter groups."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from hvd_gossip.torch.elastic.history import MismatchError

__all__ = ["restore_structure", "structure_of"]


def structure_of(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the structure of the models and optimizers among the values of a state."""
    parameters = parameters_in(values)
    names = {id(parameter): name for name, parameter in parameters.items()}
    optimizers = {}
    for name, value in values.items():
        if isinstance(value, Optimizer):
            groups = [[names.get(id(parameter)) for parameter in group["params"]] for group in value.param_groups]
            optimizers[name] = type(value).__name__, groups
    return {
        "requires_grad": {name: parameter.requires_grad for name, parameter in parameters.items()},
        "training": {name: module.training for name, module in modules_in(values).items()},
        "optimizers": optimizers,
    }


def restore_structure(values: Mapping[str, Any], structure: Mapping[str, Any]) -> None:
    """Give them that structure again, before their state dicts are loaded.

    Raises:
        MismatchError: an optimizer has another class, or lacks parameters that no model of the state has.
    """
    parameters = parameters_in(values)
    for name, parameter in parameters.items():
        parameter.requires_grad = structure["requires_grad"].get(name, parameter.requires_grad)
    for name, module in modules_in(values).items():
        module.training = structure["training"].get(name, module.training)
    for name, (kind, groups) in structure["optimizers"].items():
        optimizer = values.get(name)
        if not isinstance(optimizer, Optimizer):
            continue
        if type(optimizer).__name__ != kind:
            raise MismatchError(
                f"state.{name} was {kind} in the last commit, but is {type(optimizer).__name__} in the restarted "
                "script. Replace an optimizer between two calls of the training function, not inside one."
            )
        for index, members in enumerate(groups):
            if all(member in parameters for member in members):
                set_group(optimizer, index, {member: parameters[member] for member in members})
            elif index >= len(optimizer.param_groups):
                raise MismatchError(
                    f"A group was added to state.{name} whose parameters no model in the restarted script's state has. "
                    "Create them before the training function, and pass their module to TorchState."
                )


def set_group(optimizer: Optimizer, index: int, parameters: Mapping[str, Tensor]) -> None:
    groups = optimizer.param_groups
    if index >= len(groups):
        has_names = "param_names" in groups[0]
        optimizer.add_param_group({"params": list(parameters.items() if has_names else parameters.values())})
    elif list(dict.fromkeys(map(id, groups[index]["params"]))) != list(map(id, parameters.values())):
        groups[index]["params"] = list(parameters.values())


def modules_in(values: Mapping[str, Any]) -> dict[str, nn.Module]:
    models = {name: value for name, value in values.items() if isinstance(value, nn.Module)}
    return {key: module for name, model in models.items() for key, module in model.named_modules(prefix=name)}


def parameters_in(values: Mapping[str, Any]) -> dict[str, Tensor]:
    models = {name: value for name, value in values.items() if isinstance(value, nn.Module)}
    return {key: parameter for name, model in models.items() for key, parameter in model.named_parameters(name)}
