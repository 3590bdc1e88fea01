"""The step of an algorithm, the same for a rank with one replica and for a simulator with all of them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any

from hvd_gossip.algorithms.algorithm_state import pack_state, unpack_state
from hvd_gossip.algorithms.base import Algorithm, LearningRates, LocalOptimizer, State, copies
from hvd_gossip.algorithms.optimizer_state import StateTensors
from hvd_gossip.algorithms.solo import Solo
from hvd_gossip.compat.states import upgrade_counters
from hvd_gossip.graphs import Schedule, Topology, schedule
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.traffic import Traffic

__all__ = ["Runner", "prepare_schedule"]


class Runner(ABC):
    """Runs an algorithm step by step; subclasses hold the replicas and their optimizers.

    Args:
        algorithm: what the user asked for; one replica has nobody to average with and takes plain steps instead.
        mixer: averages the replicas.

    Attributes:
        requested_algorithm: the algorithm given.
        algorithm: what is run.
        mixer: the mixer given.
        step_count: steps taken so far.
        epoch: for graphs that change with it; set by the user.
        observers: called in each step between the local update and the average that follows.
    """

    def __init__(self, algorithm: Algorithm, mixer: Mixer) -> None:
        self.requested_algorithm = algorithm
        self.algorithm = algorithm if mixer.size > 1 else Solo()
        self.mixer = mixer
        self.step_count = self.epoch = 0
        self.observers: list[Callable[[], None]] = []
        self._state: State = None
        self._has_state = False
        self._packed_state: Any = None
        self._past_traffic = Traffic()

    @property
    @abstractmethod
    def buffers(self) -> Buffers:
        """The parameters x."""

    @abstractmethod
    def learning_rates(self) -> LearningRates:
        """Return the learning rate of each buffer: a number, or a vector where its parameters have different ones."""

    @abstractmethod
    def state_tensors(self) -> StateTensors:
        """Return the local optimizer's state; tensors changed in place change the optimizer."""

    @property
    def traffic(self) -> Traffic:
        """What this process has sent so far."""
        return self.mixer.traffic.plus(self._past_traffic)

    def replace_mixer(self, mixer: Mixer) -> None:
        """Average by another mixer from now on; the algorithm's state is made anew."""
        self._past_traffic, self.mixer = self.traffic, mixer
        self.reset_state()

    def begin_step(self) -> None:
        """Set the mixer's round, and make or restore the algorithm's state where there is none."""
        if not self._has_state:
            self._make_state()
        self.mixer.set_round(self.algorithm.round_of(self.step_count), self.epoch)

    def _make_state(self) -> None:
        """Make the algorithm's state, or restore it from what was saved."""
        self._state, self._has_state = self.algorithm.init(self.buffers), True
        if self._packed_state is not None:
            self._state, self._packed_state = unpack_state(self._state, self._packed_state), None

    def transform_gradient(self, g: Buffers) -> None:
        """Do the gradient half of the step: replace g by the direction that the local optimizer shall use."""
        local = LocalOptimizer(lambda: None, self.step_count, self.learning_rates, self.state_tensors)
        self._state = self.algorithm.transform_gradient(self.buffers, g, local, self.mixer, self._state)

    def finish_step(self, update: Callable[[], None], mixer: Mixer | None = None) -> None:
        """Do the other half: the local update and the average.

        Args:
            update: apply the local optimizers' own steps.
            mixer: used in place of the runner's own.
        """
        local = LocalOptimizer(
            self._observed(update) if self.observers else update,
            self.step_count,
            self.learning_rates,
            self.state_tensors,
            self._is_replaced,
            self._keep_result,
        )
        state = self.algorithm.step(self.buffers, local, mixer or self.mixer, self._state)
        if state is None and self._state is not None:
            raise ValueError(
                f"the method step of algorithm {self.algorithm.name!r} returned None: return its new state"
            )
        self._state = state
        self.step_count += 1

    def _is_replaced(self) -> bool:
        """Return whether the scripts of all replicas have replaced parameters since the last call."""
        return False

    def _keep_result(self, values: Buffers) -> Buffers:
        """Return a copy of the values that the step will leave in x."""
        return copies(values)

    def _observed(self, update: Callable[[], None]) -> Callable[[], None]:
        def observed_update() -> None:
            update()
            for observe in self.observers:
                observe()

        return observed_update

    def reset_state(self, packed: Any = None) -> None:
        """Drop the algorithm's state, which is made anew in the next step, or restored from what was saved."""
        self._has_state, self._packed_state = False, packed

    def state_dict(self) -> dict[str, Any]:
        """Return the counters and the algorithm's state."""
        state = pack_state(self._state) if self._has_state else self._packed_state
        return {"step_count": self.step_count, "epoch": self.epoch, "algorithm": state}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        state = upgrade_counters(state)
        self.step_count, self.epoch = int(state.get("step_count", 0)), int(state.get("epoch", 0))
        self.reset_state(state.get("algorithm"))


def prepare_schedule(algorithm: Algorithm, graph: str | Topology | Schedule, n: int) -> Schedule:
    """Return the schedule that an algorithm mixes with.

    Args:
        algorithm: may need other weights on the graph's edges.
        graph: what the user asked for.
        n: the number of replicas, or of groups where there are any.

    Raises:
        ValueError: the graph does not fit the number of replicas or the algorithm.
    """
    return algorithm.prepare(schedule(graph, n))
