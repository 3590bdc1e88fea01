"""The parameters that an optimizer trains, with their gradients, state and options as columns."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.mixing.kernels.segments import Spans, spans_of_rows
from hvd_gossip.mixing.kernels.tensor_lists import CACHE_SIZE, Mask, TensorList, indices_of

__all__ = ["Block", "Trained", "trained_parameters", "whole_of", "wholes_of"]

Group = Mapping[str, Any]
NO_STATE: Mapping[str, Any] = {}


class Block(NamedTuple):
    """A PyTorch optimizer, and the number of replicas that are stacked in its parameters. A rank has one of each."""

    optimizer: torch.optim.Optimizer
    rows: int = 1


class Trained:
    """Some parameters of an optimizer during one step. It refers to the optimizer's state, so do not keep it longer.

    Args:
        block: The optimizer.
        positions: The indices of the parameters among all parameters of the optimizer, in ascending order. They stay
            the same when other parameters are frozen or added.
        lists: The lists that have been read earlier in this step, by name. Unchanged lists are not read again.

    Attributes:
        parameters: The parameters.
        ids: Their ids.
        groups: The index of each parameter's group.
    """

    def __init__(self, block: Block, positions: Sequence[int], lists: dict[str, TensorList] | None = None) -> None:
        self.optimizer = block.optimizer
        self.rows = block.rows
        self._lists = {} if lists is None else lists
        members = [group["params"] for group in self.optimizer.param_groups]
        every = list(chain.from_iterable(members))
        self.positions, self.groups = find_groups(tuple(positions), tuple(map(len, members)))
        self.parameters = self.read("parameters", [every[position] for position in positions])
        self.ids = list(map(id, self.parameters.tensors))

    def __len__(self) -> int:
        return len(self.ids)

    @property
    def spans(self) -> Spans:
        """The number of real values that each parameter has in one replica, or in this rank's shard of it."""
        return spans_of_rows(self.parameters.forms, self.rows)

    def whole_lengths(self) -> tuple[int, ...]:
        """Return the number of real values that each parameter has in one whole replica."""
        numels = np.array([whole.numel() for whole in wholes_of(self.parameters.tensors)])
        return tuple((numels * (1 + self.parameters.forms.is_complex) // self.rows).tolist())

    def read(self, name: str, tensors: Sequence[Tensor | None]) -> TensorList:
        """Return tensors as a list, which is reused if they have been read under this name before."""
        self._lists[name] = self._lists[name].current(tensors) if name in self._lists else TensorList(tensors)
        return self._lists[name]

    def states(self) -> list[Mapping[str, Any]]:
        """Return the optimizer's state of each parameter, which is empty before its first step."""
        # Looking up a tensor would call its `__hash__`, which is written in Python.
        state = self.optimizer.state
        by_id = dict(zip(map(id, state), state.values(), strict=True))
        return [by_id.get(key, NO_STATE) for key in self.ids]

    def read_state(self, states: Sequence[Mapping[str, Any]], name: str) -> TensorList:
        """Return one tensor of each state, or None where it is missing."""
        return self.read(name, [state.get(name) for state in states])

    def by_group(self, option: Callable[[Group], Any]) -> np.ndarray:
        """Return a number for each parameter, which is computed once for each group."""
        return np.array(list(map(option, self.optimizer.param_groups)))[self.groups]

    def with_option(self, name: str) -> list[int]:
        """Return the indices of the parameters whose group has enabled an option."""
        is_enabled = [group.get(name) for group in self.optimizer.param_groups]
        return indices_of(np.array(is_enabled, bool)[self.groups]) if any(is_enabled) else []

    def by_step(self, option: Callable[[Group, float], float], steps: Sequence[float]) -> np.ndarray:
        """Return a number for each parameter, which is computed once for each group and number of steps."""
        groups = self.optimizer.param_groups
        keys = list(zip(self.groups.tolist(), steps, strict=True))
        numbers = {(index, step): option(groups[index], step) for index, step in set(keys)}
        return np.array([numbers[key] for key in keys], float)

    def has_gradients(self) -> Mask:
        """Return which parameters have a gradient."""
        return np.array([parameter.grad is not None for parameter in self.parameters.tensors], bool)

    def effective_gradients(self) -> list[Tensor | None]:
        """Return dense gradients as the optimizer uses them: negated by `maximize`, and with coupled weight decay."""
        gradients = [parameter.grad for parameter in self.parameters.tensors]
        gradients = [g.to_dense() if g is not None and g.is_sparse else g for g in gradients]
        for index, group in enumerate(self.optimizer.param_groups):
            decay = optimizer_kinds.coupled_decay(self.optimizer, group)
            if not (decay or group.get("maximize")):
                continue
            places = [place for place in indices_of(self.groups == index) if gradients[place] is not None]
            if not places:
                continue
            values: list[Tensor] | tuple[Tensor, ...] = [gradients[place] for place in places]
            if group.get("maximize"):
                values = torch._foreach_neg(values)
            if decay:
                values = torch._foreach_add(values, [self.parameters.tensors[place] for place in places], alpha=decay)
            for place, value in zip(places, values, strict=True):
                gradients[place] = value
        return gradients


@lru_cache(maxsize=CACHE_SIZE)
def find_groups(positions: tuple[int, ...], group_sizes: tuple[int, ...]) -> tuple[np.ndarray, np.ndarray]:
    """Return some positions as an array, and the index of the group at each of them."""
    indices = np.array(positions, np.int64)
    return indices, np.arange(len(group_sizes)).repeat(group_sizes)[indices]


def trained_parameters(
    block: Block, ids: Collection[int] | None = None, lists: dict[str, TensorList] | None = None
) -> Trained:
    """Return the parameters with these ids, or those that are not frozen. Tied ones count once, and empty ones not."""
    every = list(chain.from_iterable([group["params"] for group in block.optimizer.param_groups]))
    if ids is None:
        positions = [position for position, parameter in enumerate(every) if parameter.requires_grad]
    else:
        positions = [position for position, key in enumerate(map(id, every)) if key in ids]
    trained = Trained(block, positions, lists)
    addresses: list[int | None] = list(trained.parameters.addresses.tolist())
    for index in trained.parameters.forms.empty:
        # An empty shard has no address, but counts if other ranks hold values of its parameter.
        is_shard = whole_of(trained.parameters.tensors[index]).numel() > 0
        addresses[index] = trained.ids[index] if is_shard else None
    first = dict(zip(reversed(addresses), reversed(positions), strict=True))
    first.pop(None, None)
    return trained if len(first) == len(positions) else Trained(block, sorted(first.values()), lists)


def whole_of(parameter: Tensor) -> Tensor:
    """Return the sharded parameter of which this is a rank's shard, or else the parameter itself."""
    return getattr(parameter, "whole", parameter)


def wholes_of(parameters: Sequence[Tensor]) -> list[Tensor]:
    """Return `whole_of` for each parameter."""
    return [getattr(parameter, "whole", parameter) for parameter in parameters]
