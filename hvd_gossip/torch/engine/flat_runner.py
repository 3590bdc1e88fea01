"""The parameters of a torch optimizer in flat buffers, and the state of an algorithm while they change."""

from __future__ import annotations

import weakref
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.base import LearningRates
from hvd_gossip.algorithms.kept_weights import KeptWeights
from hvd_gossip.algorithms.optimizer_state import StateTensors, state_tensors
from hvd_gossip.algorithms.runner import Runner, unpack_state
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.runtime.world import Resources
from hvd_gossip.mixing.base import Buffers, copies
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.layout import check_tensors
from hvd_gossip.mixing.wide_parameters import WideParameters, is_narrow
from hvd_gossip.torch.engine.loaded_state import Loaded, Places, carry_over, common_step_count, move_values, places_of
from hvd_gossip.torch.engine.pending_work import PendingWork
from hvd_gossip.torch.engine.trained_parameters import TrainedParameters, parameters_of
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["FlatRunner"]


class FlatRunner(Runner):
    """Adapts the buffers and the state of the algorithm when a script freezes, adds, writes or loads parameters.

    Args:
        optimizer: whose parameters move.
        algorithm: what is run.
        mixer: averages the replicas.
        resources: of the mixer, in the world of the ranks.
        names: the parameters' names by id.

    Attributes:
        flat: the trained parameters in flat buffers.
        pending: owns the averages that run in the background, and finds what the script writes.
        trained_ids: the ids of these parameters.
        kept_weights: those that the optimizer keeps besides the parameters; they follow the averages.
    """

    mixer: RankMixer
    flat: FlatParameters

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        algorithm: Algorithm,
        mixer: RankMixer,
        resources: Resources,
        names: Mapping[int, str],
    ) -> None:
        super().__init__(algorithm, mixer)
        # Without a cycle, an optimizer that is dropped gives its memory back at once.
        self._optimizer_reference = weakref.ref(optimizer)
        self.resources = resources
        self._world = resources.world
        self.names = names
        self.trained_ids: set[int] = set()
        self._trained_parameters = TrainedParameters(optimizer)
        self._flat_state: FlatParameters | None = None
        self.pending = PendingWork(mixer, self.algorithm, resources)
        self._has_foreign_state = self._may_not_fit = False
        self._saved_places: Places | None = None
        self._saved_copies: list[Tensor] = []
        averages_parameters = self._world.size > 1 and not self.algorithm.centralized
        self.kept_weights = KeptWeights(optimizer if averages_parameters else None)
        # PyTorch's optimizers round each update to the nearest value themselves, with allreduce too.
        self._may_widen = self.kept_weights.is_custom

    @abstractmethod
    def cancel_pending(self) -> None:
        """End all exchanges in the background, because the parameters will change."""

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The optimizer whose parameters are averaged."""
        optimizer = self._optimizer_reference()
        assert optimizer is not None
        return optimizer

    @property
    def buffers(self) -> Buffers:
        return self.flat.buffers

    def _trained(self) -> list[Tensor]:
        """Return the parameters that the next step averages, each once; others are neither moved nor sent."""
        return self._trained_parameters.find(self.optimizer)

    def _is_flat(self) -> bool:
        """Return whether the buffers are those of the parameters that the next step averages."""
        if isinstance(self.flat, WideParameters) and not self._may_widen:
            return False
        return self.flat.has_room_for(self._trained())

    def _flatten(self, parameters: list[Tensor]) -> None:
        """Move parameters into flat buffers, on all ranks together."""
        self._world.run_collectively(lambda: check_tensors(parameters))
        name = "a parameter added later"
        # A rank that lacks a parameter would average other values than its neighbors, and nobody would notice.
        described = [(self.names.get(id(p), name), tuple(p.shape), str(p.dtype)) for p in parameters]
        self._world.check_same("the list of trained parameters (name, shape, dtype)", described)
        if self._may_widen and any(map(is_narrow, parameters)):
            self.flat = WideParameters(parameters)
        else:
            self.flat = FlatParameters(parameters, keeps_aliases=True)
        self._mixed = self.flat
        self._parameters = parameters
        self._kinds = [(parameter.dtype, parameter.device) for parameter in parameters]
        self.trained_ids.clear()
        self.trained_ids.update(map(id, parameters))
        positions = [index for index, p in enumerate(parameters_of(self.optimizer)) if id(p) in self.trained_ids]
        self._slots = self.flat.slots_of(self.flat.parameters)
        self._places = places_of(positions, self._slots)

    def _flatten_again(self) -> None:
        """Go on with other parameters; the algorithm's state is made anew, unless it can be carried over."""
        self._end_exchanges()
        if self._has_state and self.algorithm.capabilities.has_state_per_parameter:
            self.load_algorithm_state(self._algorithm_state())
        old = self.flat
        self._flatten(self._trained())
        old.move_out()
        if self._saved_places is not None:
            return
        is_resized = list(map(len, old.buffers)) != list(map(len, self.buffers))
        if self._has_state or (is_resized and self._packed_state is not None and self._fits_saved_state(old.buffers)):
            self.reset_state()

    @torch.no_grad()
    def _end_exchanges(self) -> None:
        """End the exchanges of the buffers, and add their results to parameters that have been converted or moved."""
        converted = []
        for parameter, slot, kind in zip(self._parameters, self._slots, self._kinds, strict=True):
            if parameter.shape == slot.shape and (parameter.dtype, parameter.device) != kind:
                converted.append((parameter, slot, slot.view(self.buffers).clone()))
        self.cancel_pending()
        for parameter, slot, before in converted:
            parameter.add_((slot.view(self.buffers) - before).to(parameter))

    def following_average(self) -> AbstractContextManager[None]:
        """Return a context for an average between two steps, which the optimizer's own weights have to follow."""
        return self.kept_weights.following(self._optimizer_reference())

    def learning_rates(self) -> LearningRates:
        rates = {id(p): float(group["lr"]) for group in self.optimizer.param_groups for p in group["params"]}
        return self.flat.spread([rates[id(p)] for p in self._parameters])

    def state_tensors(self) -> StateTensors:
        """Return the optimizer's state, moved into flat buffers whenever the optimizer has made it anew."""
        state = state_tensors(self.optimizer, self._parameters)
        if self._flat_state is None or not self._flat_state.is_intact(state.buffers):
            self._flat_state = FlatParameters(state.buffers)
        return state._replace(buffers=self._flat_state.buffers)

    def _make_state(self) -> None:
        if isinstance(self.flat, WideParameters):
            self.flat.restore_copies(self._saved_copies)
        self._saved_copies = []
        if self._has_foreign_state:
            warn_user(
                f"This rank has loaded the state of another rank, with which algorithm {self.algorithm.name!r} may "
                "drift. Let each rank load its own state, or call hvd.broadcast_optimizer_state(optimizer) afterwards."
            )
        with self.flat:
            self._fit_saved_state()
            super()._make_state()
            self.pending.begin_state(self.flat, self._state)
        if self.algorithm.capabilities.mixes_copy:
            self._mixed = FlatParameters(self._state.newest)
            with self.resources.collect():
                self.pending.bind(self._mixed)
            self._state = self._state._replace(newest=self._mixed.buffers)

    def _fit_saved_state(self) -> None:
        """Adapt the state that waits to be restored to the parameters of this step, or drop it."""
        old, x = self._saved_places, self.buffers
        can_carry_over = self.algorithm.capabilities.has_state_per_parameter
        # Another dtype changes the padding of the buffers, even if all parameters keep their places.
        if old is not None and can_carry_over and (old != self._places or not self._fits_saved_state(x)):
            self._packed_state = carry_over(self.algorithm, self._packed_state, old, x, self._places)
            if (saved := self.pending.saved) and saved["left"]:
                self.pending.saved = {**saved, "left": move_values(saved["left"], old, copies(x), self._places)}
        elif self._may_not_fit and not self._fits_saved_state(x):
            self.reset_state()
        self._saved_places = None
        self._may_not_fit = False

    def _fits_saved_state(self, x: Buffers) -> bool:
        """Return whether the state that waits to be restored is one for such parameters."""
        try:
            unpack_state(self.algorithm.init(x), self._packed_state)
        except ValueError:
            return False
        left = self.pending.saved["left"] if self.pending.saved else ()
        return not left or list(map(len, left)) == list(map(len, x))

    def _compare_loaded_states(self) -> None:
        """Before the first step, check what the ranks have loaded."""
        ranks = self._world.allgather(Loaded(self.step_count, self._packed_state is not None, self._has_foreign_state))
        self.step_count = common_step_count(ranks, self.algorithm)
        if any(rank.is_foreign for rank in ranks):
            self.reset_state()

    def _is_replaced(self) -> bool:
        return self.pending.vote()

    def _keep_result(self, values: Buffers) -> Buffers:
        return self.pending.keep_result(values)

    def declare_replaced(self, tensors: Sequence[Tensor]) -> None:
        """Let the parameters among these tensors count as replaced, whatever their values."""
        self.pending.writes.declare(self.flat.slots_of(tensors))

    def reset_state(self, packed: Any = None) -> None:
        super().reset_state(packed)
        self.pending.reset_writes()
        self._has_foreign_state = self._may_not_fit = False
        self._saved_places = None

    def continue_from_mean(self) -> None:
        """Go on with the mean of all replicas and the state of one of them; some algorithms have to start anew."""
        if not self.algorithm.capabilities.shares_state:
            self.reset_state()
        elif self.pending.saved:
            self.pending.saved = {**self.pending.saved, "is_of_mean": True}

    def _algorithm_state(self) -> dict[str, Any]:
        """Return the counters and the algorithm's state, with what tells whether it fits a rank's parameters."""
        self.pending.wait_all()
        state = super().state_dict()
        if writes := self.pending.state_dict():
            state["writes"] = writes
        if not state["algorithm"]:
            return state
        if self.algorithm.requirements.doubly_stochastic or self.algorithm.capabilities.uses_gradient:
            # Such methods rely on a sum over the states of all ranks.
            state["rank"] = self._world.rank
        places = self._places if self._has_state else self._saved_places
        if places is not None and self.algorithm.capabilities.has_state_per_parameter:
            state["places"] = places
        elif self._may_not_fit or not self._is_flat() or not all(p.requires_grad for p in self._parameters):
            # The next step starts the state anew, unless the script takes its change back.
            state["parameters_changed"] = True
        return state

    def load_algorithm_state(self, state: Mapping[str, Any]) -> None:
        """Load only the counters and the algorithm's state."""
        super().load_state_dict(state)
        self.pending.saved = state.get("writes")
        self._saved_places = state.get("places")
        self._may_not_fit = state.get("parameters_changed", False)
        is_own = state.get("rank", self._world.rank) == self._world.rank
        self._has_foreign_state = not (is_own or self.algorithm.capabilities.shares_state)
