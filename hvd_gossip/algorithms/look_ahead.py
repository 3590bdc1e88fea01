"""The two updates of a late step of gossip, for ranks and the simulator.

Both are the optimizer's own step. It runs on a *stand-in*: an object of the optimizer's class with other parameters or
another state, and without hooks. So the script's scheduler and step hooks see a single step.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby
from operator import attrgetter, is_
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.algorithms.kept_weights import OWN_ATTRIBUTES, has_custom_step, tensors_in
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.mixing.kernels import updates
from hvd_gossip.mixing.kernels.tensor_lists import TensorList
from hvd_gossip.utils.tensors import FormCache
from hvd_gossip.utils.torch_internals import local_tensors, step_without_hooks, take_step_hooks

__all__ = [
    "OUTLIER_RATIO",
    "CommonStep",
    "Scratch",
    "bounded_factor",
    "can_look_ahead",
    "inner_product",
    "look_ahead",
    "with_attributes_of",
]

CHUNK_PART = 8
MIN_CHUNK_LENGTH = 1 << 22
"""Looking ahead copies the state of an eighth of the parameters at a time, or of this many values if that is more."""
MAX_KEPT_LENGTH = 1 << 12
"""The copy of a tensor up to this length costs more time to allocate than memory to keep."""
OUTLIER_RATIO = 3.0
"""A replica looks ahead with at most this multiple of its usual clipped gradient, or of a limit on values."""
USUAL_DECAY = 0.8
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


def bounded_factor(norm: Tensor, factor: Tensor, usual: Tensor, limit: float) -> tuple[Tensor, Tensor]:
    """Return the factor with which a replica looks ahead when the mean is clipped, and its next usual norm.

    The factor of the mean is not known yet, and that of the last one would let an outlier pass.

    Args:
        norm: The norm of the replica's own gradient.
        factor: The factor that has clipped the last mean.
        usual: The usual norm of the gradients with which the replica has looked ahead, or 0 at first.
        limit: The largest norm of the mean.
    """
    usual = usual.where(usual > 0, limit)
    bound = (OUTLIER_RATIO * usual).clamp(min=limit)
    # A script may replace a gradient whose norm is NaN by zeros.
    factor = torch.fmin(factor, bound / norm)
    return factor, usual.lerp((factor * norm).nan_to_num(limit), 1 - USUAL_DECAY)


class Scratch:
    """Copies lists of tensors. The copies of small ones, such as step counts, are reused by the next call."""

    def __init__(self) -> None:
        self._kept = defaultdict[object, FormCache[list[Tensor | None]]](FormCache)

    def copy(self, name: object, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return copies that last until the next call with this name. Their forms must not be changed."""
        kept: list[Any] = self._kept[name].get(tensors, lambda: list(map(allocate_if_small, tensors)))
        if small := [index for index, memory in enumerate(kept) if memory is not None]:
            torch._foreach_copy_([kept[index] for index in small], [tensors[index] for index in small])
        large = iter(clones([tensor for tensor, memory in zip(tensors, kept, strict=True) if memory is None]))
        return [next(large) if memory is None else memory for memory in kept]


def allocate_if_small(tensor: Tensor) -> Tensor | None:
    is_plain = type(tensor) is Tensor and tensor.layout is torch.strided
    return torch.empty_like(tensor) if is_plain and tensor.numel() <= MAX_KEPT_LENGTH else None


@torch.no_grad()
def look_ahead(
    optimizer: Optimizer, factor: Tensor | float = 1.0, max_value: float | None = None, scratch: Scratch | None = None
) -> None:
    """Step the parameters with their gradients, times a factor and clamped. Gradients and optimizer do not change."""
    is_custom = has_custom_step(optimizer)
    for number, chunk in enumerate(chunks_of(optimizer)):
        # PyTorch lets a group list a parameter twice.
        parameters = list({id(parameter): parameter for _, members in chunk for parameter in members}.values())
        # Only PyTorch's optimizers are known to leave the forms of their state alone.
        states = copy_states([optimizer.state.get(p, {}) for p in parameters], None if is_custom else scratch, number)
        groups = [{**copy_options(group), "params": members} for group, members in chunk]
        stand_in = create_stand_in(optimizer, groups, dict(zip(parameters, states, strict=True)))
        gradients: list[Any] = [parameter.grad for parameter in parameters]
        memories = [parameter.data for parameter in parameters] if is_custom else []
        try:
            set_gradients(parameters, clipped_gradients(gradients, factor, max_value))
            step_without_hooks(stand_in)
        finally:
            set_gradients(parameters, gradients)
        # Some optimizers assign to `data`, but the simulator's parameters have to stay in their stack.
        for parameter, memory in zip(parameters, memories, strict=False):
            if parameter.data_ptr() != memory.data_ptr():
                parameter.data = memory.copy_(parameter)


def set_gradients(parameters: Sequence[Tensor], gradients: Sequence[Tensor]) -> None:
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient


def clones(tensors: Sequence[Any]) -> Sequence[Tensor]:
    """Return copies of some tensors. On a GPU, plain ones of one dtype take a single launch."""
    if set(map(type, tensors)) == {Tensor}:
        return torch._foreach_clone(list(tensors))
    return [tensor.clone() for tensor in tensors]


def clipped_gradients(gradients: list[Tensor], factor: Tensor | float, max_value: float | None) -> list[Tensor]:
    if not gradients:
        return gradients
    if isinstance(factor, Tensor) or factor != 1:
        # A CPU would convert a number anew for each gradient.
        dtype = accumulation_dtype(gradients[0].dtype.to_real())
        scale = torch.as_tensor(factor, dtype=dtype, device=factor.device if isinstance(factor, Tensor) else "cpu")
        scaled: list[Tensor] = []
        for device, group in groupby(gradients, attrgetter("device")):
            scaled += torch._foreach_mul(list(group), scale if scale.is_cpu else scale.to(device))
        gradients = scaled
    else:
        # Some optimizers write to their gradients.
        gradients = list(clones(gradients))
    if max_value is not None:
        torch._foreach_clamp_min_(gradients, -max_value)
        torch._foreach_clamp_max_(gradients, max_value)
    return gradients


def copy_states(states: Sequence[Mapping[str, Any]], scratch: Scratch | None, chunk: int) -> list[dict[str, Any]]:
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
        tensors = [state[name] for state in members]
        copied = scratch.copy((chunk, name), tensors) if scratch else clones(tensors)
        for state, clone in zip(members, copied, strict=True):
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
    for group, parameters in groups:
        for chunk in split_by_length(parameters, [parameter.numel() for parameter in parameters], total):
            yield [(group, chunk)]


def split_by_length[T](items: Sequence[T], lengths: Sequence[int], total: int) -> Iterator[list[T]]:
    """Yield runs of items that make up a small part of a total length."""
    limit = max(MIN_CHUNK_LENGTH, total // CHUNK_PART)
    chunk: list[T] = []
    filled = 0
    for item, length in zip(items, lengths, strict=True):
        if chunk and filled + length > limit:
            yield chunk
            chunk = []
            filled = 0
        chunk.append(item)
        filled += length
    yield chunk


class CommonStep:
    """A step of the common model that is taken later, with the hyperparameters that the optimizer has now."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._groups = [(list(group["params"]), copy_options(group)) for group in optimizer.param_groups]

    def replace_options(self, options: Mapping[tuple[int, str], Any]) -> None:
        """Use other hyperparameters, which are given by the index of their group and their name."""
        for (index, name), value in options.items():
            self._groups[index][1][name] = value

    @torch.no_grad()
    def take(self, optimizer: Optimizer, copies: Mapping[int, Tensor]) -> None:
        """Update the optimizer's state and the copies of its parameters, which are given by id and hold the mean."""
        groups = []
        pairs: list[tuple[Tensor, Tensor]] = []
        for parameters, options in self._groups:
            stepping = [(p, copies[id(p)]) for p in parameters if id(p) in copies and copies[id(p)].grad is not None]
            groups.append({**options, "params": [common for _, common in stepping]})
            pairs += stepping
        state = {common: optimizer.state[parameter] for parameter, common in pairs}
        stand_in = create_stand_in(optimizer, groups, state)
        attributes = dict(vars(stand_in))
        step_without_hooks(stand_in)
        # Some optimizers count their steps in the groups or in attributes, or replace a parameter's state.
        vars(optimizer).update(changed_entries(attributes, vars(stand_in)))
        for group, (_, options), used in zip(optimizer.param_groups, self._groups, groups, strict=False):
            group.update(changed_entries({**options, "params": used["params"]}, used))
        if not all(map(is_, stand_in.state.values(), state.values())):
            optimizer.state.update({parameter: stand_in.state[common] for parameter, common in pairs})


def changed_entries(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in after.items() if name not in before or value is not before[name]}


@torch.no_grad()
def inner_product(
    gradients: Sequence[Tensor | None],
    ahead: TensorList,
    common: TensorList,
    list_gradients: Callable[[list[Any]], TensorList] = TensorList,
) -> Tensor:
    """Return `<g, y - x>`, summed over the local replicas or shards, without waiting for a GPU."""
    dense = [g if g is None or g.layout is torch.strided else g.to_dense() for g in local_tensors(gradients)]
    return updates.inner_product(list_gradients(dense), ahead, common)
