"""The state of an optimizer whose `state_dict` has a format of its own, such as a class that joins Muon and AdamW.

Only the optimizer knows which parameter an entry belongs to. So the replicas' states are averaged entry by entry, and
its own `load_state_dict` reads the result.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.algorithms.optimizer_state import ReplicaMean, has_standard_form, is_averaged

__all__ = ["OwnStateMean", "can_forget", "has_own_format", "load_own_state", "optimizers_in"]

ADDED_ENTRIES = ("hvd_gossip", "kept_weights")
"""Ranks and the simulator add these to an optimizer's state dict. They belong to the algorithm, which starts anew."""


def has_own_format(state: Mapping[str, Any]) -> bool:
    """Return whether a state dict has other entries than PyTorch's, or further ones."""
    return state.keys() - ADDED_ENTRIES != {"state", "param_groups"}


class OwnStateMean:
    """The mean of state dicts, which are added one at a time.

    Tensors with the shape of a parameter are moments, and follow the rule of `is_averaged`. Everything else comes from
    the first replica that has it.

    Example:
        >>> mean = OwnStateMean()
        >>> for value in (1.0, 3.0):
        ...     mean.add({"moments": [torch.full([1], value)], "count": int(value)}, [(1,)])
        >>> mean.result()
        {'moments': [tensor([2.])], 'count': 1}
    """

    def __init__(self) -> None:
        self._total: Any = None
        self._shapes: set[torch.Size] = set()

    def add(self, state: Mapping[str, Any], shapes: Collection[Any]) -> None:
        """Add the state dict of one replica, whose parameters have these shapes."""
        self._shapes = set(map(torch.Size, shapes))
        own = {key: value for key, value in state.items() if key not in ADDED_ENTRIES}
        self._total = self._added(self._total, own, "")

    def _added(self, total: Any, value: Any, name: Any) -> Any:
        """Return the sum of an entry. A replica may lack the entries of a layer that it has never used."""
        if isinstance(value, dict) and isinstance(total, dict | None):
            total = total or {}
            return total | {key: self._added(total.get(key), item, key) for key, item in value.items()}
        if type(value) in (list, tuple) and isinstance(total, list | tuple | None):
            items = list(total or ())
            items += [None] * (len(value) - len(items))
            for index, item in enumerate(value):
                items[index] = self._added(items[index], item, name)
            return type(value)(items)
        if isinstance(value, Tensor) and any(is_averaged(name, value, shape) for shape in self._shapes):
            if total is None:
                total = ReplicaMean(value)
            if isinstance(total, ReplicaMean) and total.total.shape == value.shape:
                total.add(value)
        return value if total is None else total

    def result(self) -> dict[str, Any] | None:
        """Return the mean, or None if nothing has been added."""
        return finished(self._total)


def finished(total: Any) -> Any:
    """Return a nested structure with means in the place of its sums."""
    if isinstance(total, dict):
        return {key: finished(item) for key, item in total.items()}
    if type(total) in (list, tuple):
        return type(total)(map(finished, total))
    return total.result() if isinstance(total, ReplicaMean) else total


def items_of(value: Any) -> Collection[Any]:
    """Return the values of a dict or the items of a sequence. Other objects have none."""
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, list | tuple) else ()


def optimizers_in(optimizer: Optimizer) -> list[Optimizer]:
    """Return an optimizer, and those that it holds as attributes, directly or in a list or a dict."""
    found = [optimizer]
    for holder in found:
        for attribute in vars(holder).values():
            for value in (attribute, *items_of(attribute)):
                if isinstance(value, Optimizer) and value not in found:
                    found.append(value)
    return found


def outermost_parts(state: Any) -> Iterator[Any]:
    """Yield the state dicts in PyTorch's format inside a state, and the tensors outside of them."""
    if isinstance(state, Tensor) or (isinstance(state, dict) and not has_own_format(state)):
        yield state
        return
    for item in items_of(state):
        yield from outermost_parts(item)


def can_forget(optimizer: Optimizer, state: Mapping[str, Any]) -> bool:
    """Return whether the state of single parameters can be removed, because PyTorch's containers hold all of it."""
    parts = list(outermost_parts(state))
    has_loose_tensors = any(isinstance(part, Tensor) and part.dim() for part in parts)
    return not has_loose_tensors and sum(isinstance(part, dict) for part in parts) <= len(optimizers_in(optimizer))


def load_own_state(optimizer: Optimizer, state: Mapping[str, Any], forgotten: Collection[Tensor]) -> None:
    """Load a state dict, but keep the optimizer's hyperparameters, and leave some parameters without a state."""
    options = [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]
    # An optimizer may go on using the tensors that it loads.
    optimizer.load_state_dict(with_groups_of(optimizer.state_dict(), copy.deepcopy(state)))
    for group, own in zip(optimizer.param_groups, options, strict=True):
        # A scheduler would take the "initial_lr" of the other run for its own.
        if "initial_lr" not in own:
            group.pop("initial_lr", None)
        group.update(own)
    for holder in optimizers_in(optimizer):
        for parameter in forgotten:
            holder.state.pop(parameter, None)


def with_groups_of(own: Any, state: Any) -> Any:
    """Return a state in which all of PyTorch's parameter groups have the options of those in another state."""
    if isinstance(state, dict) and isinstance(own, dict):
        state = {key: with_groups_of(own.get(key), item) for key, item in state.items()}
        if has_standard_form(state) and has_standard_form(own):
            pairs = zip(own["param_groups"], state["param_groups"], strict=True)
            # The simulator has its own numbers for the parameters.
            state["param_groups"] = [{**group, "params": stored["params"]} for group, stored in pairs]
    elif type(state) in (list, tuple) and type(own) is type(state) and len(own) == len(state):
        state = type(state)(map(with_groups_of, own, state))
    return state
