"""The model that all ranks of gossip have in common while this one looks ahead, and the script's writes meanwhile."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from operator import is_
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.algorithms.look_ahead import CommonStep, inner_product, with_attributes_of
from hvd_gossip.compression.fingerprints import (
    Fingerprints,
    RepeatedFingerprints,
    compare_fingerprints,
    read_fingerprints,
    take_fingerprints,
)
from hvd_gossip.mixing.kernels.tensor_lists import Outline, TensorList
from hvd_gossip.mixing.kernels.updates import copy_either
from hvd_gossip.mixing.layout import kinds_of
from hvd_gossip.torch.engine.base import Owner
from hvd_gossip.torch.engine.plain_loop import Cause, PlainLoop
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.utils.profiling import profile_range
from hvd_gossip.utils.tensors import FormCache
from hvd_gossip.utils.timer import timer
from hvd_gossip.utils.torch_internals import local_tensors, version_of

__all__ = ["CommonModel"]


class StateStamps:
    """Remembers the objects in `optimizer.state`, and the versions of its tensors."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._entries = entries_of(optimizer)
        self._tensors = [entry for entry in self._entries if isinstance(entry, Tensor)]
        self._versions = list(map(version_of, self._tensors))

    def have_changed(self, optimizer: Optimizer) -> bool:
        """Return whether an entry was added, removed or replaced, or PyTorch has counted a write to one."""
        entries = entries_of(optimizer)
        are_same = len(entries) == len(self._entries) and all(map(is_, entries, self._entries))
        return not are_same or list(map(version_of, self._tensors)) != self._versions


def entries_of(optimizer: Optimizer) -> list[Any]:
    return [entry for state in optimizer.state.values() for entry in state.values()]


class CommonModel:
    """Keeps copies of the parameters. Its methods need no other rank.

    Args:
        runner: Has the parameters and the optimizer.
        loop: Is told of the script's writes.

    Attributes:
        tensors: The copies. They are the common model only while `is_ahead`, and otherwise the parameters are.
        is_ahead: Whether the parameters have looked ahead.
        has_written: Whether they hold a write of the script, which the common model lacks.
        unread_write: Whether the last `go_back` has found such a write, if only a GPU knows that yet.
        has_edited_state: Whether the optimizer's state holds one, which has replaced a late update.
        left: The fingerprints of the parameters after the last step, if the next one may be late.
    """

    def __init__(self, runner: Owner, loop: PlainLoop) -> None:
        self._runner = runner
        self._parameters = runner.parameters
        self._loop = loop
        self.tensors: list[Tensor] = []
        self._kinds: list[Any] = []
        self._kind_cache = FormCache[list[Any]]()
        self._outlines: dict[str, Outline] = {}
        self.is_ahead = False
        self.has_written = False
        self.unread_write: Tensor | bool = False
        self._equals_parameters = False
        self.has_edited_state = False
        self._fingerprints = RepeatedFingerprints()
        self.left: Fingerprints | None = None
        self._state: StateStamps | None = None

    @property
    def values(self) -> list[Tensor]:
        """This rank's part of each trained parameter."""
        return list(local_tensors(self._parameters.wholes))

    @property
    def is_watching(self) -> bool:
        """Whether a step has called `watch`, and no state has been loaded since."""
        return self._state is not None

    def watch(self, compares_values: bool) -> None:
        """Remember what a step has left. The values of the parameters take a pass."""
        self._state = StateStamps(self._runner.user_optimizer)
        self.left = self._fingerprints.take(self.values) if compares_values else None

    def note_loaded_state(self) -> None:
        """Take the parameters and the optimizer's state for the script's own."""
        self._state = None
        self.has_written = True
        self.is_ahead = False

    def keep(self, values: Sequence[Tensor]) -> None:
        """Make some values the common model, so that the parameters can look ahead."""
        if not self.tensors:
            self._outlines = {}
            with torch.inference_mode(False):
                wholes = self._parameters.wholes
                self.tensors = [with_attributes_of(p, torch.empty_like(p, requires_grad=False)) for p in wholes]
            self._kinds = kinds_of(wholes, self._kind_cache)
        torch._foreach_copy_(list(local_tensors(self.tensors)), list(values))
        self.is_ahead = True

    def go_back_to_saved(self, common: Sequence[Tensor], left: Sequence[int] | None) -> bool:
        """Go back to a saved common model, although the script trains other parameters now or has written to some.

        Parameters are recognized by the fingerprints `left` of their values. If some are missing, only frozen ones go
        back, since a repair averages the others. Return whether all have gone back.
        """
        if not (common and left):
            return False
        kinds = {(value.shape, value.dtype) for value in common}
        saved = {(number, value.shape): value for number, value in zip(left, common, strict=True)}
        parameters = parameters_of(self._runner.user_optimizer)
        pairs = zip(parameters, local_tensors(parameters), strict=True)
        values = {id(whole): value for whole, value in pairs if (value.shape, value.dtype) in kinds}
        numbers = read_fingerprints(take_fingerprints(list(values.values())))
        keys = [(number, value.shape) for number, value in zip(numbers, values.values(), strict=True)]
        is_complete = saved.keys() <= set(keys)
        for key, (whole_id, value) in zip(keys, values.items(), strict=True):
            if key in saved and (is_complete or whole_id not in self._parameters.whole_ids):
                value.data.copy_(saved[key])
        return is_complete

    def keep_parameters(self) -> None:
        """Do that for the parameters, just after `go_back`."""
        if not self._equals_parameters:
            self.keep(self.values)
        self.is_ahead = True

    def inner_product(self) -> Tensor | float:
        """Return `<g, y - x>`, summed over this rank's parameters."""
        gradients = [parameter.grad for parameter in self._parameters.wholes]
        if all(gradient is None for gradient in gradients):
            return 0.0
        return timer.compute(inner_product, gradients, *self._list_both(), partial(self._list, "gradients"))

    def _list(self, name: str, tensors: Sequence[Tensor]) -> TensorList:
        """Return this rank's part of some tensors for a kernel, with the last plan if their addresses are the same."""
        listed = TensorList(local_tensors(tensors), self._outlines.get(name))
        self._outlines[name] = listed.outline
        return listed

    def _list_both(self) -> tuple[TensorList, TensorList]:
        return self._list("parameters", self._parameters.wholes), self._list("copies", self.tensors)

    def update(self, step: CommonStep, returns_to_script: bool) -> None:
        """Step with the gradients of the copies, unless that would land on top of an edit of the script.

        Args:
            step: The step to take.
            returns_to_script: Whether the script runs, and may edit the optimizer's state, before `go_back`.
        """
        if self._find_state_edit():
            return
        optimizer = self._runner.user_optimizer
        copies = dict(zip(map(id, self._parameters.wholes), self.tensors, strict=True))
        with profile_range("update"), torch.inference_mode(False), torch.no_grad():
            timer.compute(step.take, optimizer, copies)
        self._state = StateStamps(optimizer) if returns_to_script else None

    def _find_state_edit(self) -> bool:
        """Return whether the script has just edited the optimizer's state, or has given a parameter another shape."""
        wholes = self._parameters.wholes
        is_reshaped = self.is_ahead and kinds_of(wholes, self._kind_cache) != self._kinds
        if not (is_reshaped or (self._state and self._state.have_changed(self._runner.user_optimizer))):
            return False
        self._loop.note(Cause.PARAMETERS if is_reshaped else Cause.STATE)
        # The script has made its edit for the weights that it has seen.
        self.has_written |= self.is_ahead
        self.has_edited_state |= self.is_ahead
        return True

    def find_writes(self, waits: bool = True) -> Tensor | bool:
        """Return whether the parameters hold a write that the common model lacks, as `compare_fingerprints` does."""
        self._find_state_edit()
        if self.has_written or self.left is None:
            return self.has_written
        return compare_fingerprints([self.left], [self._fingerprints.take(self.values)], waits)

    def go_back(self, measures: bool, waits: bool = True) -> Tensor | float:
        """Give the parameters the common values, unless the script has written to them. Return the excess loss.

        Unless the host `waits`, a GPU decides that alone, and leaves its answer in `unread_write`.
        """
        product = self.inner_product() if measures and self.is_ahead else 0.0
        has_written = self.find_writes(waits)
        self.unread_write = has_written if isinstance(has_written, Tensor) else False
        if has_written is True and not self.has_written:
            self.has_written = True
            self._loop.note(Cause.WEIGHTS)
        self._equals_parameters = self.is_ahead and not self.has_written
        if self._equals_parameters and isinstance(has_written, Tensor):
            copy_either(*self._list_both(), keeps_first=has_written)
        elif self._equals_parameters:
            torch._foreach_copy_(self.values, list(local_tensors(self.tensors)))
        self.left = None
        self._state = None
        self.is_ahead = False
        return 0.0 if self.has_written else product / 2
