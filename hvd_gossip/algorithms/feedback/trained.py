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
from hvd_gossip.mixing.kernels.tensor_lists import CACHE_SIZE, Mask, Outline, TensorList, indices_of

__all__ = ["Block", "Outlines", "Trained", "trained_parameters", "whole_of", "wholes_of"]

Group = Mapping[str, Any]
Outlines = dict[str, Outline]
"""The plans of an optimizer's lists by name, which last from step to step."""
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
        outlines: Those of earlier steps, which are updated.
        is_plain: Whether only PyTorch's own update runs in this step. It moves and replaces no tensor, so each list is
            checked only once.

    Attributes:
        parameters: The parameters.
        ids: Their ids.
        groups: The index of each parameter's group.
    """

    def __init__(
        self, block: Block, positions: Sequence[int], outlines: Outlines | None = None, is_plain: bool = False
    ) -> None:
        self.optimizer = block.optimizer
        self.rows = block.rows
        self.is_plain = is_plain
        self._outlines = {} if outlines is None else outlines
        self._lists: dict[str, TensorList] = {}
        self._gradients: list[Tensor | None] = []
        self._states: list[Mapping[str, Any]] = []
        members = [group["params"] for group in self.optimizer.param_groups]
        every = list(chain.from_iterable(members))
        self.positions, self.groups = find_groups(tuple(positions), tuple(map(len, members)))
        self.parameters = self.read("parameters", [every[position] for position in positions])
        self.ids = self.parameters.outline.ids

    def at(self, positions: list[int]) -> Trained:
        """Return the parameters of the same optimizer at these positions."""
        return self if positions == self.positions.tolist() else Trained(Block(self.optimizer, self.rows), positions)

    def current(self, tensors: TensorList) -> TensorList:
        """Return a list of this step after the optimizer's update, which may have assigned to `data`."""
        return tensors if self.is_plain else tensors.current()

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
        """Return tensors as a list, with the plan of the last one of this name if that still holds."""
        listed = TensorList(tensors, self._outlines.get(name))
        self._outlines[name] = listed.outline
        return listed

    def states(self) -> list[Mapping[str, Any]]:
        """Return the optimizer's state of each parameter, which is empty before its first step."""
        if not (self.is_plain and self._states and all(self._states)):
            # Looking up a tensor would call its `__hash__`, which is written in Python.
            state = self.optimizer.state
            by_id = dict(zip(map(id, state), state.values(), strict=True))
            self._states = [by_id.get(key, NO_STATE) for key in self.ids]
        return self._states

    def read_state(self, name: str) -> TensorList:
        """Return one tensor of each state, or None where it is missing. The update may create those."""
        if not self.is_plain or name not in self._lists or self._lists[name].forms.missing:
            self._lists[name] = self.read(name, [state.get(name) for state in self.states()])
        return self._lists[name]

    def by_group(self, option: Callable[[Group], Any]) -> np.ndarray:
        """Return a number for each parameter, which is computed once for each group."""
        return np.array(list(map(option, self.optimizer.param_groups)))[self.groups]

    def with_option(self, name: str) -> list[int]:
        """Return the indices of the parameters whose group has enabled an option."""
        is_enabled = [group.get(name) for group in self.optimizer.param_groups]
        return indices_of(np.array(is_enabled, bool)[self.groups]) if any(is_enabled) else []

    def by_step(self, option: Callable[[Group, float], float], steps: np.ndarray) -> np.ndarray:
        """Return a number for each parameter, which is computed once for each group and number of steps."""
        groups = self.optimizer.param_groups
        _, firsts, inverse = np.unique(steps * len(groups) + self.groups, return_index=True, return_inverse=True)
        return np.array([option(groups[self.groups[index]], float(steps[index])) for index in firsts], float)[inverse]

    def _read_gradients(self) -> list[Tensor | None]:
        if not (self.is_plain and self._gradients):
            self._gradients = [parameter.grad for parameter in self.parameters.tensors]
        return self._gradients

    def has_gradients(self) -> Mask:
        """Return which parameters have a gradient. Missing ones must have been filled in."""
        return np.array([gradient is not None for gradient in self._read_gradients()], bool)

    def effective_gradients(self) -> list[Tensor | None]:
        """Return dense gradients as the optimizer uses them: negated by `maximize`, and with coupled weight decay."""
        gradients = [g.to_dense() if g is not None and g.is_sparse else g for g in self._read_gradients()]
        for index, group in enumerate(self.optimizer.param_groups):
            decay = optimizer_kinds.coupled_decay(self.optimizer, group)
            if not (decay or group.get("maximize")):
                continue
            places = [place for place in indices_of(self.groups == index) if gradients[place] is not None]
            if not places:
                continue
            values: Any = [gradients[place] for place in places]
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
    block: Block, ids: Collection[int] | None = None, outlines: Outlines | None = None, is_plain: bool = False
) -> Trained:
    """Return the parameters with these ids, or those that are not frozen. Tied ones count once, and empty ones not."""
    every = list(chain.from_iterable([group["params"] for group in block.optimizer.param_groups]))
    if ids is None:
        positions = [position for position, parameter in enumerate(every) if parameter.requires_grad]
    else:
        positions = [position for position, key in enumerate(map(id, every)) if key in ids]
    trained = Trained(block, positions, outlines, is_plain)
    addresses: list[int | None] = list(trained.parameters.outline.pointers)
    for index in trained.parameters.forms.empty:
        # An empty shard has no address, but counts if other ranks hold values of its parameter.
        is_shard = whole_of(trained.parameters.tensors[index]).numel() > 0
        addresses[index] = trained.ids[index] if is_shard else None
    first = dict(zip(reversed(addresses), reversed(positions), strict=True))
    first.pop(None, None)
    return trained if len(first) == len(positions) else Trained(block, sorted(first.values()), is_plain=is_plain)


def whole_of(parameter: Tensor) -> Tensor:
    """Return the sharded parameter of which this is a rank's shard, or else the parameter itself."""
    return getattr(parameter, "whole", parameter)


def wholes_of(parameters: Sequence[Tensor]) -> list[Tensor]:
    """Return `whole_of` for each parameter."""
    return [getattr(parameter, "whole", parameter) for parameter in parameters]
