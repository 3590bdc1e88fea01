"""The step of an algorithm, the same for a rank with one replica and for a simulator with all of them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

from torch import Tensor

from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.base import Algorithm, LearningRates, LocalOptimizer, is_built_in
from hvd_gossip.algorithms.compatibility import Options, check_options, is_named
from hvd_gossip.algorithms.feedback.loop import Feedback
from hvd_gossip.algorithms.method_choice import Method, stored_name
from hvd_gossip.algorithms.momentum_correction import MomentumCorrection
from hvd_gossip.algorithms.optimizer_state import StateTensors
from hvd_gossip.algorithms.quantities import Quantities
from hvd_gossip.algorithms.solo import Solo
from hvd_gossip.algorithms.state import AlgorithmState
from hvd_gossip.algorithms.step_checks import seeding, take_step, transform_gradient
from hvd_gossip.algorithms.step_context import Phase, StepContext
from hvd_gossip.algorithms.trial import check_algorithm
from hvd_gossip.graphs import Schedule, Topology, schedule
from hvd_gossip.migrations.states import upgrade_counters
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.layout import Layout
from hvd_gossip.mixing.traffic import Traffic

__all__ = ["ConstantFeedback", "Runner", "prepare_schedule"]


@dataclass(frozen=True)
class ConstantFeedback:
    """What a script reads from `feedback` if nothing has to be measured. It is false."""

    excess_loss: float = 0.0
    gain: float = 1.0
    is_delayed: bool = False

    def __bool__(self) -> bool:
        return False


class Runner(ABC):
    """Runs an algorithm step by step. Subclasses hold the replicas and their optimizers.

    A step consists of `begin_step`, of `transform_gradient` if the algorithm uses gradients, and of `finish_step`.

    Args:
        algorithm: what the user asked for. A single replica has nobody to average with, and takes plain steps instead.
        mixer: averages the replicas.

    Attributes:
        requested_algorithm: the algorithm that was passed.
        algorithm: the algorithm that is run.
        step_count: the number of steps so far.
        epoch: the epoch that the user has set, for graphs that change with it.
        observers: functions that are called in each step, between the local update and the average that follows.
        gain_loop: measures the replicas and applies the gain, or is None if the method needs neither.
        seed: the seed of a user's algorithm, as in `StepContext`.
        quantities: what such an algorithm has recorded.
    """

    def __init__(self, algorithm: Algorithm, mixer: Mixer) -> None:
        self.requested_algorithm = algorithm
        self.algorithm = algorithm if mixer.size > 1 else Solo()
        if not is_built_in(self.algorithm):
            check_algorithm(self.algorithm)
        self.mixer = mixer
        self.step_count = 0
        self.epoch = 0
        self.observers: list[Callable[[], None]] = []
        self.gain_loop: Feedback | None = None
        self.seed: int | None = None
        self.quantities = Quantities()
        self._state = AlgorithmState()
        self._correction = MomentumCorrection()
        self._past_traffic = Traffic()
        self._flat_gradients: Buffers = ()

    @property
    @abstractmethod
    def buffers(self) -> Buffers:
        """The parameters x."""

    @property
    @abstractmethod
    def _layout(self) -> Layout:
        """Where the parameters lie in the buffers."""

    @property
    @abstractmethod
    def _replicas(self) -> int | tuple[int, ...]:
        """The index that the replica, or each row, had before any has failed."""

    @abstractmethod
    def learning_rates(self) -> LearningRates:
        """Return the learning rate of each buffer: a number, or a vector where its parameters have different ones."""

    @abstractmethod
    def state_tensors(self) -> StateTensors:
        """Return the local optimizer's state; tensors changed in place change the optimizer."""

    @abstractmethod
    def _local_optimizer(self, update: Callable[[], None]) -> LocalOptimizer:
        """Return what the algorithm's `step` sees of the optimizers."""

    def _schedule(self) -> Schedule:
        """Return the graphs that the mixer follows."""
        return cast("Any", self.mixer).schedule

    @property
    def algorithm_mixer(self) -> Mixer:
        """The mixer that the algorithm is given."""
        return self.mixer

    @property
    def feedback(self) -> Any:
        """Has the current `gain`, `excess_loss` and `is_delayed`.

        It is None with a single replica, and for algorithms without the gain. If nothing has to be measured, it has
        constant values and is false.
        """
        is_monitored = isinstance(self.algorithm, MeanGradients) or self.algorithm.uses_gain
        return self.gain_loop or (ConstantFeedback() if is_monitored else None)

    @property
    def traffic(self) -> Traffic:
        """What this process has sent so far."""
        traffic = self.mixer.traffic.plus(self._past_traffic)
        return traffic.plus(self.gain_loop.traffic) if self.gain_loop else traffic

    def begin_step(self) -> None:
        """Create or restore the algorithm's state if there is none, and select the graph of this step."""
        if not self._state.is_created:
            # A resumed run has to get the same random constants.
            with seeding(self.step_context(Phase.INIT, step=0)):
                self._state.create(self.algorithm, self.buffers)
        if not isinstance(self.algorithm, MeanGradients):
            self.algorithm_mixer.set_round(self.algorithm.round_of(self.step_count), self.epoch)

    def step_context(self, phase: Phase, step: int, replica: int | None = None) -> StepContext | None:
        """Return the context of a call of a user's algorithm, for one replica or for all of this process.

        :meta private:
        """
        if is_built_in(self.algorithm):
            return None
        replicas = self._replicas if replica is None else replica
        return StepContext(self._layout, replicas, self.seed, step, phase, self.quantities)

    def transform_gradient(self, g: Buffers) -> None:
        """Replace g by the direction that the local optimizer should use."""
        self._flat_gradients = g
        local = LocalOptimizer(lambda: None, self.step_count, self.learning_rates, self.state_tensors)
        context = self.step_context(Phase.GRADIENT, self.step_count)
        local = replace(local, gradients=self._find_gradients, add_shards=self._add_shards, context=context)
        state = self._state
        state.value = transform_gradient(self.algorithm, self.buffers, g, local, self.algorithm_mixer, state.value)

    def finish_step(self, update: Callable[[], None]) -> None:
        """Run the algorithm's `step`, which updates and averages. `update` applies the local optimizers' own steps."""
        correction = None
        if self.algorithm.corrects_momentum:
            self._correction.set_round(self._schedule(), self.algorithm.round_of(self.step_count), self.epoch)
            correction = self._correction
        local = replace(
            self._local_optimizer(partial(self._update_and_observe, update)),
            gradients=self._find_gradients,
            add_shards=self._add_shards,
            correction=correction,
            context=self.step_context(Phase.STEP, self.step_count),
        )
        if self.gain_loop:
            self.gain_loop.begin_step(local.blocks, self._mixer_of_squares)
        self._state.value = take_step(self.algorithm, self.buffers, local, self.algorithm_mixer, self._state.value)
        if not (is_built_in(self.algorithm) or self.algorithm.capabilities.overlaps_forward):
            # Noise or a compressor can fill the gaps. Checkpoints lack them, but norms and scales would count them.
            for buffer, gaps in zip(self.buffers, self._layout.gaps, strict=True):
                buffer.index_fill_(-1, gaps, 0)
        self._flat_gradients = ()
        self.step_count += 1
        if self.gain_loop:
            self.gain_loop.start_squares()
            self.gain_loop.end_step()

    def _find_gradients(self) -> Buffers:
        if not self.algorithm.needs_gradient:
            raise ValueError(
                f"Algorithm {self.algorithm.name!r} reads local.gradients, so it must declare "
                "capabilities = Capabilities(uses_gradient=True)."
            )
        return list(self._flat_gradients)

    def _add_shards(self, values: Tensor) -> None:  # noqa: B027
        """Sum some values in place over the ranks that hold this replica."""

    @property
    def _mixer_of_squares(self) -> Mixer:
        """The mixer for shared second moments."""
        return self.algorithm_mixer

    def _update_and_observe(self, update: Callable[[], None]) -> None:
        update()
        for observe in self.observers:
            observe()

    def _use_method(self, method: Method, feedback: Feedback | None) -> None:
        """Run a method from the next step on. `feedback` is its loop, if it has one, and may have served another."""
        algorithm = method.algorithm if self.mixer.size > 1 else Solo()
        if self._state.is_created and algorithm.capabilities != self.algorithm.capabilities:
            self.reset_state()
        if self.gain_loop:
            self._past_traffic = self._past_traffic.plus(self.gain_loop.traffic)
            self.gain_loop.traffic = Traffic()
        if feedback:
            feedback.follow(algorithm.capabilities, algorithm.streams)
        self.requested_algorithm = method.algorithm
        self.algorithm = algorithm
        self.gain_loop = feedback

    def replace_mixer(self, mixer: Mixer) -> None:
        """Average with another mixer from now on, and reset the algorithm's state."""
        self._past_traffic = self._past_traffic.plus(self.mixer.traffic)
        self.mixer = mixer
        self.reset_state()

    def reset_state(self, packed: Any = None) -> None:
        """Drop the algorithm's state. The next step starts with a new one, or with a saved one."""
        self._state.reset(packed)
        self._correction.reset()

    def state_dict(self) -> dict[str, Any]:
        """Return the counters and the algorithm's state."""
        method = stored_name(self.requested_algorithm)
        return {"step_count": self.step_count, "epoch": self.epoch, "algorithm": self._state.pack(), "method": method}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        state = upgrade_counters(state)
        self.step_count = int(state.get("step_count", 0))
        self.epoch = int(state.get("epoch", 0))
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
    check_options(algorithm, Options(graph=is_named(graph)))
    return algorithm.prepare(schedule(graph, n))
