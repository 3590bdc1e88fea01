"""What an optimizer's `state_dict` does not tell: its class, and the names of the parameters that it only numbers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.train.optimizers import has_modes
from hvd_gossip.utils.model_state import is_users_module

__all__ = ["OptimizerLayout", "check_same_layout", "check_same_settings", "kind_of", "layout_of", "settings_of"]

STATE_OPTIONS = ("amsgrad", "centered", "momentum")
"""With these options, PyTorch's optimizers expect further entries in a state that is not empty."""
KERNEL_OPTIONS = ("capturable", "foreach", "fused")
"""A task may choose these by the device, and they change only rounding."""


class OptimizerLayout(NamedTuple):
    """The layout of an optimizer's state. What a checkpoint has not recorded is empty.

    Attributes:
        kind: the result of `kind_of`.
        groups: the names of the parameters in each group. A simulation has None for frozen ones.
        is_stacked: whether the optimizer serves several replicas, with tensors of shape `[rows, *shape]`.
        has_modes: whether the stored parameters are only those for training.
    """

    kind: list[str]
    groups: list[list[str | None]]
    is_stacked: bool
    has_modes: bool = False


def layout_of(optimizer: Optimizer, named: Iterable[tuple[str, Tensor]], is_stacked: bool = False) -> OptimizerLayout:
    """Return the layout of an optimizer, given its parameters by name."""
    names = {parameter: name for name, parameter in named}
    groups = [[names.get(parameter) for parameter in group["params"]] for group in optimizer.param_groups]
    return OptimizerLayout(kind_of(optimizer), groups, is_stacked, has_modes(optimizer))


def kind_of(optimizer: Optimizer) -> list[str]:
    """Return the class of an optimizer, and the options that add to its state. Equal kinds can share a state.

    Example:
        >>> import torch
        >>> kind_of(torch.optim.Adam([torch.zeros(1)], amsgrad=True))
        ['torch.Adam', 'amsgrad']
    """
    module = type(optimizer).__module__
    # The user's files may be renamed, and libraries move their classes between modules.
    package = "" if is_users_module(module) else f"{module.partition('.')[0]}."
    options = [name for name in STATE_OPTIONS if any(group.get(name) for group in optimizer.param_groups)]
    return [package + type(optimizer).__name__, *options]


def check_same_layout(saved: OptimizerLayout, own: OptimizerLayout) -> None:
    """Check that `load_state_dict`, which goes by position, would give each parameter its own state.

    Raises:
        ValueError: it would not.
    """
    if saved.kind and saved.kind[0] != own.kind[0]:
        raise ValueError(f"its optimizer was {saved.kind[0]}, but is now {own.kind[0]}")
    if saved.groups and saved.groups != own.groups:
        raise ValueError("its optimizer now has other parameter groups, or has them in another order")


def settings_of(optimizer: Optimizer) -> dict[str, Any]:
    """Return the plain hyperparameters of a new optimizer. Schedulers and its own steps may change them later."""

    def is_plain(value: Any) -> bool:
        if type(value) in (tuple, list):
            return all(map(is_plain, value))
        return value is None or type(value) in (bool, int, float, str)

    return {
        f"{name} of group {index}": value
        for index, group in enumerate(optimizer.param_groups)
        for name, value in group.items()
        if name not in ("params", "param_names", *KERNEL_OPTIONS) and is_plain(value)
    }


def check_same_settings(saved: Mapping[str, Any], own: Mapping[str, Any]) -> None:
    """Check that no hyperparameter has been edited, since `load_state_dict` would restore the old one.

    Raises:
        ValueError: One has.
    """
    for name, value in own.items():
        if saved.get(name, value) != value:
            raise ValueError(f"the {name} of its optimizer was {saved[name]!r}, but is now {value!r}")
