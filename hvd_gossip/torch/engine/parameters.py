"""The parameters that an optimizer averages, in flat buffers."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import LearningRates
from hvd_gossip.algorithms.kept_weights import KeptWeights
from hvd_gossip.algorithms.optimizer_state import StateTensors, state_tensors
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.layout import check_tensors
from hvd_gossip.mixing.wide_parameters import WideParameters, is_narrow
from hvd_gossip.torch.engine.loaded_state import Places, places_of
from hvd_gossip.torch.engine.trained_parameters import TrainedParameters, parameters_of

__all__ = ["OptimizerParameters"]


class OptimizerParameters:
    """Keeps the trained parameters of an optimizer in flat buffers, while the script freezes, adds or converts them.

    Args:
        optimizer: is not kept alive, so that an optimizer that is dropped gives its memory back at once.
        names: the parameters' names by id.
        world: the ranks, which must all have the same parameters.
        is_averaged: whether averages change the parameters. They do not if gradients are averaged instead.

    Attributes:
        trained: finds the parameters that belong in the buffers.
        tensors: the parameters in the buffers.
        ids: their ids. This stays the same object.
        flat: the buffers.
        places: where each parameter lies in the buffers.
        kept_weights: the weights that the optimizer keeps besides the parameters. They follow the averages.
    """

    tensors: list[Tensor]
    flat: FlatParameters
    places: Places

    def __init__(
        self, optimizer: torch.optim.Optimizer, names: Mapping[int, str], world: World, is_averaged: bool
    ) -> None:
        self.optimizer_reference = weakref.ref(optimizer)
        self.names = names
        self._world = world
        self.trained = TrainedParameters(optimizer)
        self.ids: set[int] = set()
        self.kept_weights = KeptWeights(optimizer if is_averaged else None)
        self._flat_state: FlatParameters | None = None
        # PyTorch's optimizers round each update to the nearest value themselves, with allreduce too.
        self._may_widen = self.kept_weights.is_custom
        self._loaded_copies: list[Tensor] = []

    def set_averaged(self, is_averaged: bool) -> None:
        """Begin or end averaging the parameters. The next step adds or drops the float32 copies of 16-bit ones."""
        self.kept_weights = KeptWeights(self.optimizer if is_averaged else None)
        self._may_widen = self.kept_weights.is_custom

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The optimizer whose parameters are averaged."""
        optimizer = self.optimizer_reference()
        assert optimizer is not None
        return optimizer

    def find_trained(self) -> list[Tensor]:
        """Return the parameters that the next step averages, each once. Others are neither moved nor sent."""
        return self.trained.find(self.optimizer)

    def is_flat(self) -> bool:
        """Return whether the buffers hold the parameters that the next step averages."""
        if isinstance(self.flat, WideParameters) != (self._may_widen and self._has_narrow):
            return False
        return self.flat.has_room_for(self.find_trained())

    def flatten(self, tensors: list[Tensor]) -> None:
        """Move these parameters into new buffers, on all ranks together.

        Raises:
            ValueError: on every rank, when the parameters differ between ranks in shape, dtype or order.
        """
        self._world.run_collectively(lambda: check_tensors(tensors))
        name = "a parameter added later"
        # A rank that lacks a parameter would average other values than its neighbors, and nobody would notice.
        described = [(self.names.get(id(p), name), tuple(p.shape), str(p.dtype)) for p in tensors]
        self._world.check_same("the list of trained parameters (name, shape, dtype)", described)
        self._has_narrow = any(map(is_narrow, tensors))
        if self._may_widen and self._has_narrow:
            self.flat = WideParameters(tensors)
        else:
            self.flat = FlatParameters(tensors, keeps_aliases=True)
        self.tensors = tensors
        self._kinds = [(parameter.dtype, parameter.device) for parameter in tensors]
        self.ids.clear()
        self.ids.update(map(id, tensors))
        positions = [index for index, p in enumerate(parameters_of(self.optimizer)) if id(p) in self.ids]
        self._slots = self.flat.slots_of(self.flat.parameters)
        self.places = places_of(positions, self._slots)

    def gather_update(self) -> None:
        """Let the buffers hold the parameters after the optimizer's step, which may have replaced their `.data`."""
        if isinstance(self.flat, WideParameters):
            self.flat.gather_update()
        else:
            self.flat.gather()

    def following_average(self) -> AbstractContextManager[None]:
        """Return a context for an average between two steps, which the optimizer's own weights have to follow."""
        return self.kept_weights.following(self.optimizer_reference())

    @contextmanager
    def updating_converted(self) -> Iterator[None]:
        """Add what happens to the buffers inside to the parameters that the script has converted or moved."""
        converted = []
        for parameter, slot, kind in zip(self.tensors, self._slots, self._kinds, strict=True):
            if parameter.shape == slot.shape and (parameter.dtype, parameter.device) != kind:
                converted.append((parameter, slot, slot.view(self.flat.buffers).clone()))
        yield
        for parameter, slot, before in converted:
            parameter.add_((slot.view(self.flat.buffers) - before).to(parameter))

    def learning_rates(self) -> LearningRates:
        """Return the learning rate of each buffer."""
        rates = {id(p): float(group["lr"]) for group in self.optimizer.param_groups for p in group["params"]}
        return self.flat.spread([rates[id(p)] for p in self.tensors])

    def state_tensors(self) -> StateTensors:
        """Return the optimizer's state, which is moved into flat buffers whenever the optimizer has replaced it."""
        state = state_tensors(self.optimizer, self.tensors)
        if self._flat_state is None or not self._flat_state.is_intact(state.buffers):
            self._flat_state = FlatParameters(state.buffers)
        return state._replace(buffers=self._flat_state.buffers)

    def state_dict(self) -> dict[str, Any]:
        """Return this object's entries of the runner's state."""
        state: dict[str, Any] = {}
        if self.trained.unaveraged:
            state["unaveraged"] = dict(self.trained.unaveraged)
        if self.kept_weights.is_custom:
            state["kept_weights"] = self.kept_weights.state_dict()
        if self._may_widen and self._loaded_copies:
            state["copies"] = self._loaded_copies
        elif self._may_widen and isinstance(self.flat, WideParameters):
            state["copies"] = self.flat.saved_copies()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load these entries. The float32 copies of 16-bit parameters wait for `restore_copies`."""
        self.trained.unaveraged = dict(state.get("unaveraged", {}))
        if "kept_weights" in state and self.kept_weights.is_custom:
            self.kept_weights.load_state_dict(state["kept_weights"])
        self._loaded_copies = state.get("copies", [])
        if state.get("algorithm") and "copies" not in state and isinstance(self.flat, WideParameters):
            # Earlier releases averaged 16-bit parameters as they are, and their states have that layout.
            self._may_widen = False

    def restore_copies(self) -> None:
        """Give the float32 copies their loaded values, at the beginning of the first step after loading."""
        if isinstance(self.flat, WideParameters):
            self.flat.restore_copies(self._loaded_copies)
        self._loaded_copies = []
