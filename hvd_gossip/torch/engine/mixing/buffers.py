"""The parameters that an optimizer averages, in flat buffers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from hvd_gossip.algorithms.base import LearningRates
from hvd_gossip.algorithms.learning_rates import rates_by_parameter
from hvd_gossip.algorithms.optimizer_state import StateTensors, state_tensors
from hvd_gossip.migrations.states import has_narrow_layout
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.wide_parameters import WideParameters, is_narrow
from hvd_gossip.torch.engine.loaded_state import Places, places_of
from hvd_gossip.torch.engine.parameters import OptimizerParameters

__all__ = ["ParameterBuffers"]


class ParameterBuffers:
    """Keeps the trained parameters of an optimizer in flat buffers.

    Attributes:
        parameters: those of the optimizer.
        flat: the buffers.
        places: where each parameter lies in the buffers.
    """

    flat: FlatParameters
    places: Places

    def __init__(self, parameters: OptimizerParameters) -> None:
        self.parameters = parameters
        self._flat_state: FlatParameters | None = None
        # PyTorch's optimizers round each update to the nearest value themselves, with allreduce too.
        self._may_widen = parameters.kept_weights.is_custom
        self._loaded_copies: list[Tensor] = []

    def is_flat(self) -> bool:
        """Return whether the buffers hold the parameters that the next step averages."""
        if isinstance(self.flat, WideParameters) and not self._may_widen:
            return False
        return self.flat.has_room_for(self.parameters.find_trained())

    def flatten(self) -> None:
        """Move the selected parameters into new buffers."""
        tensors = self.parameters.tensors
        if self._may_widen and any(map(is_narrow, tensors)):
            self.flat = WideParameters(tensors)
        else:
            self.flat = FlatParameters(tensors, keeps_aliases=True)
        self._kinds = [(parameter.dtype, parameter.device) for parameter in tensors]
        self.places = places_of(self.parameters.positions, self.flat.layout.slots)

    def gather_update(self) -> None:
        """Let the buffers hold the parameters after the optimizer's step, which may have replaced their `.data`."""
        if isinstance(self.flat, WideParameters):
            self.flat.gather_update()
        else:
            self.flat.gather()

    @contextmanager
    def updating_converted(self) -> Iterator[None]:
        """Add what happens to the buffers inside to the parameters that the script has converted or moved."""
        converted = []
        for parameter, slot, kind in zip(self.parameters.tensors, self.flat.layout.slots, self._kinds, strict=True):
            if parameter.shape == slot.shape and (parameter.dtype, parameter.device) != kind:
                converted.append((parameter, slot, slot.view(self.flat.buffers).clone()))
        yield
        for parameter, slot, before in converted:
            parameter.add_((slot.view(self.flat.buffers) - before).to(parameter))

    def learning_rates(self) -> LearningRates:
        """Return the learning rate of each buffer."""
        rates = rates_by_parameter(self.parameters.optimizer)
        return self.flat.layout.spread([rates[id(p)] for p in self.parameters.tensors])

    def state_tensors(self) -> StateTensors:
        """Return the optimizer's state, which is moved into flat buffers whenever the optimizer has replaced it."""
        state = state_tensors(self.parameters.optimizer, self.parameters.tensors)
        if self._flat_state is None or not self._flat_state.is_intact(state.buffers):
            self._flat_state = FlatParameters(state.buffers)
        return state._replace(buffers=self._flat_state.buffers)

    def state_dict(self) -> dict[str, Any]:
        """Return this object's entries of the runner's state."""
        state: dict[str, Any] = {}
        if self._may_widen and self._loaded_copies:
            state["copies"] = self._loaded_copies
        elif self._may_widen and isinstance(self.flat, WideParameters):
            state["copies"] = self.flat.saved_copies()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load these entries. The float32 copies of 16-bit parameters wait for `restore_copies`."""
        self._loaded_copies = state.get("copies", [])
        if has_narrow_layout(state) and isinstance(self.flat, WideParameters):
            self._may_widen = False

    def restore_copies(self) -> None:
        """Give the float32 copies their loaded values, at the beginning of the first step after loading."""
        if isinstance(self.flat, WideParameters):
            self.flat.restore_copies(self._loaded_copies)
        self._loaded_copies = []
