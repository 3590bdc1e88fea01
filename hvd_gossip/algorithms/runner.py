"""The step of an algorithm, the same for a rank with one replica and for a simulator with all of them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from hvd_gossip.algorithms.adaptive_groups import AdaptiveGroups
from hvd_gossip.algorithms.base import Algorithm, LearningRates, LocalOptimizer, State, copies
from hvd_gossip.algorithms.compatibility import Options, check_options, is_named
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.feedback.controller import Controller
from hvd_gossip.algorithms.feedback.loop import Feedback
from hvd_gossip.algorithms.optimizer_state import StateTensors
from hvd_gossip.algorithms.solo import Solo
from hvd_gossip.compat.states import upgrade_counters, upgrade_fields
from hvd_gossip.graphs import Schedule, Topology, schedule
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.graphs.registry import is_auto
from hvd_gossip.mixing.base import Buffers, IdentityMixer, Mixer
from hvd_gossip.mixing.traffic import Traffic

__all__ = [
    "Runner",
    "began_with_dpsgd",
    "build_controller",
    "is_finite",
    "needs_feedback_loop",
    "pack_state",
    "prepare_schedule",
    "unpack_state",
]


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
        feedback: has the current `group_size`, `period`, `gain` and `excess_loss`; None unless the algorithm is
            `adaptive_groups` or has `gain=true`, and with a single replica.
    """

    def __init__(self, algorithm: Algorithm, mixer: Mixer) -> None:
        self.requested_algorithm = algorithm
        self.algorithm = algorithm if mixer.size > 1 else Solo()
        self.mixer = mixer
        self.step_count = self.epoch = 0
        self.observers: list[Callable[[], None]] = []
        self.feedback: Feedback | None = None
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
    def algorithm_mixer(self) -> Mixer:
        """The mixer that the algorithm is given."""
        return self.mixer

    @property
    def may_delay(self) -> bool:
        """Whether a step may leave its average to the next one."""
        return bool(self.feedback and self.feedback.controller and self.feedback.controller.may_delay)

    @property
    def traffic(self) -> Traffic:
        """What this process has sent so far."""
        traffic = self.mixer.traffic.plus(self._past_traffic)
        return traffic.plus(self.feedback.traffic) if self.feedback else traffic

    def _switch_algorithm(self, algorithm: Algorithm, feedback: Feedback | None) -> None:
        """Go on with the default or with D-PSGD in its place; neither has a state that would have to be converted."""
        if self.feedback:
            self._past_traffic = self._past_traffic.plus(self.feedback.traffic)
            self.feedback.traffic = Traffic()
        self.requested_algorithm = algorithm
        self.algorithm = algorithm if self.mixer.size > 1 else Solo()
        self.feedback = feedback

    def replace_mixer(self, mixer: Mixer) -> None:
        """Average by another mixer from now on; the algorithm's state is made anew."""
        self._past_traffic = self._past_traffic.plus(self.mixer.traffic)
        self.mixer = mixer
        self.reset_state()

    def begin_step(self) -> None:
        """Set the mixer's round, and make or restore the algorithm's state where there is none."""
        if not self._has_state:
            self._make_state()
        if self.feedback and (controller := self.feedback.controller):
            self.algorithm_mixer.set_round(*controller.next_graph)
        else:
            self.algorithm_mixer.set_round(self.algorithm.round_of(self.step_count), self.epoch)

    def _make_state(self) -> None:
        """Make the algorithm's state, or restore it from what was saved."""
        self._state, self._has_state = self.algorithm.init(self.buffers), True
        if self._packed_state is not None:
            self._state = unpack_state(self._state, self._packed_state, self.buffers)
            self._packed_state = None

    def transform_gradient(self, g: Buffers) -> None:
        """Do the gradient half of the step: replace g by the direction that the local optimizer shall use."""
        local = LocalOptimizer(lambda: None, self.step_count, self.learning_rates, self.state_tensors)
        self._state = self.algorithm.transform_gradient(self.buffers, g, local, self.algorithm_mixer, self._state)

    def finish_step(self, update: Callable[[], None], mixer: Mixer | None = None) -> None:
        """Do the other half: the local update and the average.

        Args:
            update: applies the local optimizers' own steps.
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
        controller = self.feedback.controller if self.feedback else None
        if controller and controller.state.delayed:
            self._apply_delayed_average(mixer or self.algorithm_mixer)
            controller.state.delayed = None
            self.algorithm_mixer.set_round(*controller.next_graph)
        delays = controller and controller.delays
        if delays or (controller and not controller.averages):
            mixer = IdentityMixer(self.mixer.size, self.mixer.traffic)
        state = self.algorithm.step(self.buffers, local, mixer or self.algorithm_mixer, self._state)
        if state is None and self._state is not None:
            raise ValueError(f"The `step` of algorithm {self.algorithm.name!r} returned None. Return its new state.")
        self._state = state
        self.step_count += 1
        if delays:
            self._start_delayed_average()
        if self.feedback:
            self.feedback.end_step()

    def _start_delayed_average(self) -> None:  # noqa: B027
        """Start the average that the next step begins with, if the mixer can run it in the background."""

    def _apply_delayed_average(self, mixer: Mixer) -> None:
        """Average the parameters as the last step left them. Subclasses let their optimizers follow."""
        mixer.mix(self.buffers)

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
        method = self.requested_algorithm.name
        return {"step_count": self.step_count, "epoch": self.epoch, "algorithm": state, "method": method}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        state = upgrade_counters(state)
        self.step_count, self.epoch = int(state.get("step_count", 0)), int(state.get("epoch", 0))
        self.reset_state(state.get("algorithm"))


def began_with_dpsgd(state: Mapping[str, Any]) -> bool:
    """Return whether a saved state is one of D-PSGD, the default of earlier releases, whose states name none."""
    return bool(state) and state.get("method", DPSGD.name) == DPSGD.name


def needs_feedback_loop(algorithm: Algorithm) -> bool:
    """Return whether the replicas of an algorithm have to be measured, for the gain or for the size of their groups."""
    return bool(algorithm.uses_gain) or isinstance(algorithm, AdaptiveGroups)


def build_controller(algorithm: Algorithm, mixer: Any, prefers_delay: bool = False) -> Controller | None:
    """Return the controller of a mixer's groups, if the algorithm has one; its own `delay` overrides the preference."""
    if not isinstance(algorithm, AdaptiveGroups):
        return None
    assert isinstance(mixer.schedule, GroupCycle)
    may_delay = prefers_delay if algorithm.delay is None else algorithm.delay
    return Controller(mixer.schedule.sizes, algorithm.tolerance, algorithm.max_period, may_delay)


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
    if isinstance(algorithm, AdaptiveGroups) and is_auto(graph):
        return GroupCycle([0] * n)
    return algorithm.prepare(schedule(graph, n))


def is_finite(state: State) -> bool:
    """Return whether all tensors of a state are finite."""
    if isinstance(state, Tensor):
        return bool(state.isfinite().all())
    return not isinstance(state, tuple | list) or all(map(is_finite, state))


def pack_state(state: State) -> Any:
    """Return the state with named tuples as dictionaries and tensors as copies."""
    if isinstance(state, Tensor):
        return state.clone()
    if hasattr(state, "_asdict"):
        return {name: pack_state(value) for name, value in state._asdict().items()}
    return [pack_state(value) for value in state] if isinstance(state, list) else state


def unpack_state(template: State, packed: Any, x: Buffers = ()) -> State:
    """Return what `pack_state` was given, with the shapes and devices of `template`.

    Args:
        template: a fresh state of the same algorithm; its tensors are overwritten.
        packed: what `pack_state` returned.
        x: has the devices of buffers that a fresh state lacks, such as those of a pending average.

    Raises:
        ValueError: `packed` is the state of another algorithm, or of other parameters.
    """
    if isinstance(template, Tensor):
        if not isinstance(packed, Tensor) or packed.shape != template.shape:
            raise ValueError(
                f"The algorithm's saved state is of other parameters: expected a tensor of shape "
                f"{tuple(template.shape)}, but got {getattr(packed, 'shape', packed)}."
            )
        return template.copy_(packed)
    if hasattr(template, "_asdict"):
        packed = upgrade_fields(packed, template._fields)
        if not isinstance(packed, dict) or set(packed) != set(template._fields):
            entries = sorted(packed) if isinstance(packed, dict) else packed
            raise ValueError(f"The algorithm's saved state has {entries}, expected {sorted(template._fields)}.")
        return type(template)(
            **{name: unpack_state(getattr(template, name), packed[name], x) for name in template._fields}
        )
    if isinstance(template, list) and template and len(template) == len(packed):
        return [unpack_state(value, saved, x) for value, saved in zip(template, packed, strict=True)]
    if isinstance(packed, list) and len(packed) == len(x) and all(isinstance(saved, Tensor) for saved in packed):
        return [saved.to(buffer.device, copy=True) for saved, buffer in zip(packed, x, strict=True)]
    return packed
