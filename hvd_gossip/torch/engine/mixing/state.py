"""The state of an algorithm on one rank, which has to keep fitting parameters that the script changes or loads."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hvd_gossip.algorithms.base import Algorithm
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.state import AlgorithmState, unpack_state
from hvd_gossip.comm.runtime.world import Resources
from hvd_gossip.mixing.base import Buffers, copies
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.torch.engine.loaded_state import Loaded, Places, carry_over, common_step_count, move_values
from hvd_gossip.torch.engine.mixing.buffers import ParameterBuffers
from hvd_gossip.torch.engine.mixing.pending_work import PendingWork
from hvd_gossip.torch.engine.mixing.writes import StateWrites

__all__ = ["RankState"]


class RankState(AlgorithmState):
    """Adapts a loaded state to the parameters of the next step, and checks that it belongs to this rank.

    Args:
        buffers: hold the parameters.
        pending: the owner of its background averages.
        resources: those of the optimizer.

    Attributes:
        writes: finds the script's writes to the parameters, which the state has to follow.
    """

    def __init__(self, buffers: ParameterBuffers, pending: PendingWork, resources: Resources) -> None:
        super().__init__()
        self._buffers = buffers
        self._pending = pending
        self._resources = resources
        self._world = resources.world
        self.writes = StateWrites(resources)
        self._is_foreign = False
        self._may_not_fit = False
        self._loaded_places: Places | None = None

    def create(self, algorithm: Algorithm, x: Buffers) -> None:
        self._buffers.restore_copies()
        if self._is_foreign:
            # Before the first step, all ranks reset such a state together. Later, no rank sees another's load.
            raise ValueError(
                f"This rank has loaded the state of another rank, with which algorithm {algorithm.name!r} would "
                "drift. Let each rank load its own state, or call hvd.broadcast_optimizer_state(optimizer) afterwards."
            )
        flat = self._buffers.flat
        with flat:
            self._adapt_loaded(algorithm, x)
            super().create(algorithm, x)
            self.writes.begin(algorithm, flat, self.value)
        if algorithm.mixes_copy:
            newest = FlatParameters(self.value.newest)
            with self._resources.collect():
                self._pending.bind(newest)
            self.value = self.value._replace(newest=newest.buffers)

    def reset(self, loaded: Any = None) -> None:
        super().reset(loaded)
        self.writes.reset()
        self._is_foreign = False
        self._may_not_fit = False
        self._loaded_places = None

    def _adapt_loaded(self, algorithm: Algorithm, x: Buffers) -> None:
        """Adapt the loaded state to the parameters of this step, or drop it."""
        old = self._loaded_places
        new = self._buffers.places
        can_carry_over = algorithm.capabilities.has_state_per_parameter
        # Another dtype changes the padding of the buffers, even if all parameters keep their places.
        if old is not None and can_carry_over and (old != new or not self._loaded_fits(algorithm, x)):
            self.loaded = carry_over(algorithm, self.loaded, old, x, new)
            if (writes := self.writes.loaded) and writes["left"]:
                self.writes.loaded = {**writes, "left": move_values(writes["left"], old, copies(x), new)}
        elif self._may_not_fit and not self._loaded_fits(algorithm, x):
            self.reset()
        self._loaded_places = None
        self._may_not_fit = False

    def _loaded_fits(self, algorithm: Algorithm, x: Buffers) -> bool:
        """Return whether the loaded state was saved for buffers of these sizes."""
        try:
            unpack_state(algorithm.init(x), self.loaded)
        except ValueError:
            return False
        left = self.writes.loaded["left"] if self.writes.loaded else ()
        return not left or list(map(len, left)) == list(map(len, x))

    def before_new_buffers(self, algorithm: Algorithm) -> None:
        """Save the state of each parameter, if the algorithm can carry it over to other buffers."""
        if self.is_created and algorithm.capabilities.has_state_per_parameter:
            entries = self.state_dict(algorithm)
            self.reset(self.pack())
            self.load_state_dict(algorithm, entries)

    def after_new_buffers(self, algorithm: Algorithm, old: Buffers) -> None:
        """Drop a state that belongs to the old buffers and cannot be carried over."""
        if self._loaded_places is not None:
            return
        is_resized = list(map(len, old)) != list(map(len, self._buffers.flat.buffers))
        if self.is_created or (is_resized and self.loaded is not None and self._loaded_fits(algorithm, old)):
            self.reset()

    def compare_loaded(self, algorithm: Algorithm, step_count: int) -> int:
        """Before the first step, check what the ranks have loaded, and return their common step count."""
        # The momentum correction can begin anew on any rank.
        has_state = self.loaded is not None and not isinstance(algorithm, DPSGD)
        ranks = self._world.allgather(Loaded(step_count, has_state, self._is_foreign))
        step_count = common_step_count(ranks, algorithm)
        if any(rank.is_foreign for rank in ranks):
            self.reset()
        return step_count

    def continue_from_mean(self, algorithm: Algorithm) -> None:
        """Continue with the mean of all replicas and the state of one of them. Some algorithms have to start over."""
        if not algorithm.capabilities.shares_state:
            self.reset()
        elif self.writes.loaded:
            self.writes.loaded = {**self.writes.loaded, "is_of_mean": True}

    def state_dict(self, algorithm: Algorithm) -> dict[str, Any]:
        """Return the entries that are saved with `pack`, and tell whether that fits a rank and its parameters."""
        entries: dict[str, Any] = {}
        if writes := self.writes.state_dict():
            entries["writes"] = writes
        if not (self.value if self.is_created else self.loaded):
            return entries
        if algorithm.requirements.doubly_stochastic or algorithm.needs_gradient:
            # Such methods rely on a sum over the states of all ranks.
            entries["rank"] = self._world.rank
        buffers = self._buffers
        places = buffers.places if self.is_created else self._loaded_places
        if places is not None and algorithm.capabilities.has_state_per_parameter:
            entries["places"] = places
        elif self._may_not_fit or not buffers.is_flat() or not all(p.requires_grad for p in buffers.parameters.tensors):
            # The next step resets the state, unless the script takes its change back.
            entries["parameters_changed"] = True
        return entries

    def load_state_dict(self, algorithm: Algorithm, entries: Mapping[str, Any]) -> None:
        """Load these entries, after `reset` has been given the packed state."""
        self.writes.loaded = entries.get("writes")
        self._loaded_places = entries.get("places")
        self._may_not_fit = entries.get("parameters_changed", False)
        is_own = entries.get("rank", self._world.rank) == self._world.rank
        self._is_foreign = not (is_own or algorithm.capabilities.shares_state)
