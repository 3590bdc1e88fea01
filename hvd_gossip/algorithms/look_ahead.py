"""The two updates of a late step of gossip, for ranks and the simulator.

Both are the optimizer's own step. It runs on a *stand-in*: an object of the optimizer's class with other parameters or
another state, and without hooks. So the script's scheduler and step hooks see a single step.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.algorithms.kept_weights import OWN_ATTRIBUTES, has_custom_step, tensors_in
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.utils.torch_internals import local_tensors, step_without_hooks, take_step_hooks

__all__ = ["CommonStep", "can_look_ahead", "excess_loss", "look_ahead", "with_attributes_of"]

CHUNK_PART = 8
MIN_CHUNK_LENGTH = 1 << 22
"""Looking ahead copies the state of an eighth of the parameters at a time, or of this many values if that is more."""
MAX_JOINED_LENGTH = 1 << 14
"""Shorter tensors are joined for a sum, because a call for each would take longer than the copy."""
SCALER_ATTRIBUTES = ("grad_scale", "found_inf")

type Group = dict[str, Any]


def can_look_ahead(optimizer: Optimizer) -> bool:
    """Return whether a stand-in can take an optimizer's steps, because all its tensors are in `state`."""
    if getattr(optimizer, "patched_step", None):
        return False
    if not has_custom_step(optimizer):
        return True
    others = [value for name, value in vars(optimizer).items() if name not in OWN_ATTRIBUTES]
    others += [value for group in optimizer.param_groups for name, value in group.items() if name != "params"]
    # Between `eval` and `train`, a schedule-free optimizer needs a state that does not change.
    has_modes = hasattr(optimizer, "eval")
    return not has_modes and not any(tensor.dim() for value in others for tensor in tensors_in(value))


def with_attributes_of(parameter: Tensor, values: Tensor) -> Tensor:
    """Give a tensor the attributes that a script has set on a parameter, which an optimizer may read."""
    vars(values).update(vars(parameter) | vars(values))
    return values


def copy_options(group: Mapping[str, Any]) -> Group:
    """Return the hyperparameters of a group. Schedulers change a learning rate that is a tensor in place."""
    options = {name: value for name, value in group.items() if name != "params"}
    return {name: value.clone() if isinstance(value, Tensor) else value for name, value in options.items()}


def create_stand_in(optimizer: Optimizer, groups: list[Group], state: Mapping[Tensor, Any]) -> Optimizer:
    stand_in = object.__new__(type(optimizer))
    attributes = {name: value for name, value in vars(optimizer).items() if name not in SCALER_ATTRIBUTES}
    vars(stand_in).update(attributes, param_groups=groups, state=defaultdict(dict, state))
    take_step_hooks(stand_in)
    return stand_in


@torch.no_grad()
def look_ahead(optimizer: Optimizer, factor: float = 1.0) -> None:
    """Step the parameters with their gradients times a factor. The gradients and the optimizer stay as they are."""
    for chunk in chunks_of(optimizer):
        # PyTorch lets a group list a parameter twice.
        parameters = list({id(parameter): parameter for _, members in chunk for parameter in members}.values())
        aliases = {id(parameter): with_attributes_of(parameter, parameter.detach()) for parameter in parameters}
        for alias, gradient in zip(aliases.values(), scaled_gradients(parameters, factor), strict=True):
            alias.grad = gradient
        states = copy_states([optimizer.state.get(parameter, {}) for parameter in parameters])
        groups = [{**copy_options(group), "params": [aliases[id(p)] for p in members]} for group, members in chunk]
        step_without_hooks(create_stand_in(optimizer, groups, dict(zip(aliases.values(), states, strict=True))))


def clones(tensors: Sequence[Any]) -> Sequence[Tensor]:
    """Return copies of some tensors. On a GPU, plain ones of one dtype take a single launch."""
    if set(map(type, tensors)) == {Tensor}:
        return torch._foreach_clone(list(tensors))
    return [tensor.clone() for tensor in tensors]


def scaled_gradients(parameters: Sequence[Tensor], factor: float) -> Sequence[Tensor]:
    gradients = list(clones([parameter.grad for parameter in parameters]))
    if gradients and factor != 1:
        # A CPU would convert a number anew for each gradient.
        dtype = accumulation_dtype(gradients[0].dtype.to_real())
        torch._foreach_mul_(gradients, torch.tensor(factor, dtype=dtype, device="cpu"))
    return gradients


def copy_states(states: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return a deep copy of each parameter's state. Tensors with the same name are copied together."""
    copies = [dict(state) for state in states]
    holders = defaultdict[str, list[dict[str, Any]]](list)
    for state in copies:
        for name, value in state.items():
            if isinstance(value, Tensor):
                holders[name].append(state)
            else:
                state[name] = copy.deepcopy(value)
    for name, members in holders.items():
        for state, clone in zip(members, clones([state[name] for state in members]), strict=True):
            state[name] = clone
    return copies


def chunks_of(optimizer: Optimizer) -> Iterator[list[tuple[Group, list[Tensor]]]]:
    """Yield the groups with some of their parameters that have a gradient."""
    groups = [(group, [p for p in group["params"] if p.grad is not None]) for group in optimizer.param_groups]
    total = sum(parameter.numel() for _, parameters in groups for parameter in parameters)
    # Only PyTorch's optimizers are known to update each parameter by itself.
    if total <= MIN_CHUNK_LENGTH or has_custom_step(optimizer):
        yield groups
        return
    limit = max(MIN_CHUNK_LENGTH, total // CHUNK_PART)
    for group, parameters in groups:
        chunk: list[Tensor] = []
        length = 0
        for parameter in parameters:
            if chunk and length + parameter.numel() > limit:
                yield [(group, chunk)]
                chunk = []
                length = 0
            chunk.append(parameter)
            length += parameter.numel()
        yield [(group, chunk)]


class CommonStep:
    """A step of the common model that is taken later, with the hyperparameters that the optimizer has now."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._groups = [(list(group["params"]), copy_options(group)) for group in optimizer.param_groups]

    @torch.no_grad()
    def take(self, optimizer: Optimizer, copies: Mapping[int, Tensor]) -> None:
        """Update the optimizer's state and the copies of its parameters, which are given by id and hold the mean."""
        groups = []
        state: dict[Tensor, Any] = {}
        for parameters, options in self._groups:
            stepping = [p for p in parameters if id(p) in copies and copies[id(p)].grad is not None]
            state |= {copies[id(parameter)]: optimizer.state[parameter] for parameter in stepping}
            groups.append({**options, "params": [copies[id(parameter)] for parameter in stepping]})
        stand_in = create_stand_in(optimizer, groups, state)
        attributes = dict(vars(stand_in))
        step_without_hooks(stand_in)
        # Some optimizers count their steps in the groups or in attributes, or replace a parameter's state.
        vars(optimizer).update(changed_entries(attributes, vars(stand_in)))
        for group, (parameters, options), used in zip(optimizer.param_groups, self._groups, groups, strict=False):
            group.update(changed_entries({**options, "params": used["params"]}, used))
            for parameter in parameters:
                if id(parameter) in copies and copies[id(parameter)] in stand_in.state:
                    optimizer.state[parameter] = stand_in.state[copies[id(parameter)]]


def changed_entries(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in after.items() if name not in before or value is not before[name]}


@torch.no_grad()
def excess_loss(ahead: Sequence[Tensor], common: Sequence[Tensor], gradients: Sequence[Tensor]) -> float:
    """Return `<g, y - x> / 2`, summed over the local replicas or shards. To save memory, this overwrites y."""
    distances = list(local_tensors(ahead))
    dense = [gradient.to_dense().conj() for gradient in local_tensors(gradients)]
    torch._foreach_sub_(distances, list(local_tensors(common)))
    torch._foreach_mul_(distances, dense)
    device = distances[0].device
    products = [product for product in distances if product.numel() > MAX_JOINED_LENGTH]
    if short := [product.flatten().to(device) for product in distances if product.numel() <= MAX_JOINED_LENGTH]:
        products.append(torch.cat(short))
    # Parameters may be infinite, as the logits of a mask are.
    sums = [product.real.nansum(dtype=torch.float32).to(device) for product in products]
    return float(torch.stack(sums).sum()) / 2
