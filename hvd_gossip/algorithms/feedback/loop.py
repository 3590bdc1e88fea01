"""The feedback loop around the local update, written once for ranks and for the simulator.

In some steps the replicas are measured. A few steps later, all ranks derive the same gains and the same plan from that.
"""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds, statistics
from hvd_gossip.algorithms.feedback.anchor import AnchoredAverages
from hvd_gossip.algorithms.feedback.averages import Averages, GroupAverages
from hvd_gossip.algorithms.feedback.clipping import Clipping
from hvd_gossip.algorithms.feedback.controller import LAG, Controller
from hvd_gossip.algorithms.feedback.gain import GainCap, Gains
from hvd_gossip.algorithms.feedback.local_update import LocalUpdate, correction_factors
from hvd_gossip.algorithms.feedback.measurements import Measurement, Measurements, Momenta
from hvd_gossip.algorithms.feedback.second_moments import Floors, SecondMoments
from hvd_gossip.algorithms.feedback.trained import Block, Trained, trained_parameters
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.graphs.seeds import hash64
from hvd_gossip.migrations.states import stored_gain_cap
from hvd_gossip.mixing.background_means import BackgroundMeans
from hvd_gossip.mixing.base import Mixer
from hvd_gossip.mixing.kernels.tensor_lists import Mask, TensorList, missing_tensors
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils import accelerator

__all__ = ["Block", "Feedback", "initial_state"]

MAX_GAP, STEPS_PER_GAP = 7, 48
"""The gaps between measurements are random, so that no period can alias them. Their limit starts at one step, since
training changes fastest in the beginning, and grows by one after so many steps."""
CLIPPED = 0.95
"""Adam's gradients count as clipped once clipping shrinks them by this factor on average."""
PROMPT_STEPS = 4
"""With clipping, this many first steps wait for their own measurement. A short run does not make up for a late gain."""
GRAPH_FLOOR = 8
"""On a graph, floors assume that a momentum is as free of noise as the mean of this many replicas."""


class Traits(Protocol):
    """What the loop needs to know about an `Algorithm`."""

    @property
    def uses_gain(self) -> bool | None: ...
    @property
    def chooses_groups(self) -> bool: ...
    @property
    def capabilities(self) -> Any: ...


@dataclass
class FeedbackState:
    """What the loop remembers; with a synchronous algorithm it is the same on all ranks.

    Attributes:
        step: the number of steps so far.
        due: the next step that is measured.
        last_used: the step of the last measurement that was used.
        excess: the last measured excess loss.
        peak_rates: the highest learning rate of each parameter group so far.
        counted_steps: the number of steps since the last summary.
        gain_sum: the sum of the mean gain over these steps.
        excess_sum: the sum of the excess loss over these steps.
        group_steps: of these steps, how many had each group size; 1 stands for no average.
        delayed_steps: how many of them left their average to the next step.
        bits_sum: the sum of the bits that they sent for each value, with few-bit averages.
    """

    step: int = 0
    due: int = 0
    last_used: int = -1
    excess: float = 0.0
    peak_rates: list[float] = field(default_factory=list)
    counted_steps: int = 0
    gain_sum: float = 0.0
    excess_sum: float = 0.0
    group_steps: dict[int, int] = field(default_factory=dict)
    delayed_steps: int = 0
    bits_sum: int = 0

    def take_summary(self, may_delay: bool) -> dict[str, Any]:
        """Return the means over the counted steps, and begin to count anew."""
        steps = self.counted_steps
        entries: dict[str, Any] = {"gain": self.gain_sum / steps} if steps else {}
        if self.group_steps:
            entries["group_size"] = sum(size * count for size, count in self.group_steps.items()) / steps
            entries["group_steps"] = {str(size): count for size, count in sorted(self.group_steps.items())}
            entries["excess_loss"] = self.excess_sum / steps
        if self.bits_sum:
            entries["bits"] = self.bits_sum / steps
        if may_delay and steps:
            entries["delayed_part"] = self.delayed_steps / steps
        self.counted_steps = 0
        self.gain_sum = self.excess_sum = 0.0
        self.group_steps = {}
        self.delayed_steps = self.bits_sum = 0
        return entries


class Feedback:
    """Measure the replicas, scale their updates by the gain, and let a controller choose their groups.

    A runner calls `follow` once. In each step it calls `begin_step`, `before_update` and `after_update` around each
    optimizer's update, `start_squares` and `end_step`. That is all that the gain needs.
    An algorithm that corrects the momentum also calls `prepare_average` before the update, or
    `prepare_delayed_average` before a delayed average, and `correct_momentum` once the average has arrived.

    Args:
        size: the number of replicas.
        means: the object that averages the samples across replicas.
        is_asynchronous: whether the replicas step at their own pace. Each measurement is then used when it arrives,
            and the next one starts only then.

    Attributes:
        controller: chooses the groups, or is None if only the gain is applied.
        averages: carries out the controller's plans.
        second_moments: shares the squared gradients.
        gain_cap: the largest gain that the graph allows at present.
        traffic: the data that one rank has sent for measurements.
        trained_ids: the ids of the averaged parameters, if these differ from the parameters that require a gradient.
        is_coupled: whether all replicas update the same parameters in each step, and share their second moments.
        loss: the sum of the magnitudes of the local replicas' losses in this step, if the runner knows it.
        updated: the positions of the parameters that each optimizer has updated in its last step.
    """

    _mixer: Mixer

    def __init__(self, size: int, means: BackgroundMeans, is_asynchronous: bool = False) -> None:
        self.size = size
        self.controller: Controller | None = None
        self.averages = self._new_averages()
        self.second_moments = SecondMoments(size)
        self.measurements = self._new_measurements(means, is_asynchronous)
        self.state = FeedbackState()
        self.gains = Gains()
        self.gain_cap = GainCap()
        self.clipping = Clipping()
        self.traffic = Traffic()
        self.trained_ids: Collection[int] | None = None
        self.is_coupled = False
        self.loss: Tensor | None = None
        self.updated: dict[int, np.ndarray] = {}
        self._uses_gain = False
        self._caps_gain = False
        self._may_delay_squares = False
        self._share = 0.0
        self._shrinkage: Tensor | None = None
        self._updates: dict[int, LocalUpdate] = {}
        self._lists: dict[int, dict[str, TensorList]] = defaultdict(dict)
        self._stepping: tuple[Trained, Mask] | None = None

    def follow(self, algorithm: Traits, controller: Controller | None) -> None:
        """Serve an algorithm from the next step on. The gains of an earlier one remain valid."""
        self.is_coupled = algorithm.chooses_groups or algorithm.capabilities.averages_every_step
        self._uses_gain = bool(algorithm.uses_gain)
        # A controller answers a large excess loss with larger groups instead.
        self._caps_gain = not controller and (self.is_coupled or algorithm.capabilities.streams)
        # An average that begins a step would have to wait for the squares, or they for it.
        self._may_delay_squares = not algorithm.capabilities.overlaps_backward
        self.averages.reset()
        self.controller = controller
        self._replace_averages()

    def _new_measurements(self, means: BackgroundMeans, is_asynchronous: bool) -> Measurements:
        return Measurements(means, is_asynchronous)

    def _new_averages(self) -> Averages:
        if self.controller and self.controller.rounds:
            return AnchoredAverages(self.controller.nodes)
        return GroupAverages()

    def _replace_averages(self) -> None:
        slots = self.averages.slots
        self.averages = self._new_averages()
        self.averages.slots = slots

    @property
    def gain(self) -> float:
        """The factor by which updates are scaled, averaged over the trained tensors."""
        return self.gains.mean * self._clipping_gain

    @property
    def _clipping_gain(self) -> float:
        # Replicas that wait for each other in each step clip by a common factor instead.
        return self.clipping.gain if self._uses_gain and not self.is_coupled else 1.0

    @property
    def excess_loss(self) -> float:
        """The latest estimate of how much the replicas' mean loss exceeds the loss of the averaged model."""
        return self.state.excess

    @property
    def group_size(self) -> int | None:
        """The number of ranks in each averaging group, or None if the algorithm uses its own graph."""
        return self.controller.plan.groups.size if self.controller else None

    @property
    def bits(self) -> int | None:
        """The number of bits in which each value of the next average travels, or None without few-bit averages."""
        return self.controller.plan.bits if self.controller else None

    @property
    def period(self) -> int:
        """The number of steps between averages."""
        return self.controller.plan.period if self.controller else 1

    @property
    def may_delay(self) -> bool:
        """Whether a step may leave its average to the next one."""
        return bool(self.controller and self.controller.delays.is_allowed)

    @property
    def unaveraged_steps(self) -> int:
        """The largest number of steps that the controller has not yet followed with an average."""
        return self.controller.unaveraged_steps if self.controller else 0

    @property
    def is_delayed(self) -> bool:
        """Whether the average of the last step arrives only after the next gradient has been computed."""
        return bool(self.controller and self.controller.plan.arriving)

    @property
    def is_measured(self) -> bool:
        """Whether this step is measured."""
        if self.controller and self.controller.plan.ends_run:
            return True
        is_busy = self.measurements.is_asynchronous and self.measurements.pending
        return self.state.step >= self.state.due and not is_busy

    @property
    def needs_loss(self) -> bool:
        """Whether the excess loss of an optimizer with a gain is compared with the training loss."""
        return self._uses_gain and (self._caps_gain or bool(self.controller))

    @property
    def _nodes(self) -> tuple[int, ...]:
        return self.controller.nodes if self.controller else ()

    def begin_step(self, blocks: Callable[[], Iterable[Block]], mixer: Mixer) -> None:
        """Take the squares that the last step has left to this one. `mixer` averages those of this step."""
        self._mixer = mixer
        self._lists.clear()
        if self.second_moments.delayed:
            self.second_moments.take_delayed(list(blocks()), mixer, self._nodes, self._lists)

    def _find_trained(self, index: int, block: Block) -> Trained:
        """Return the parameters that an optimizer trains now, and make room for their gains."""
        trained = trained_parameters(block, self.trained_ids, self._lists[index])
        if trained:
            self.gains.extend(int(trained.positions[-1]) + 1)
        return trained

    def start_squares(self) -> None:
        """Start the mean of delayed squares. They come last, so that they do not hold up a blocking average."""
        self.second_moments.start_delayed(self._mixer, self._nodes)

    def prepare_average(self, share: float) -> None:
        """Let the next update remember its result, so that this share of the following average can be fed back."""
        self._share = share

    def prepare_delayed_average(self, blocks: Iterable[Block], share: float) -> None:
        """Remember the parameters before their delayed average."""
        for index, block in enumerate(blocks):
            self._prepare_delayed_average(index, self._find_trained(index, block), share)

    def _prepare_delayed_average(self, block: int, trained: Trained, share: float) -> None:
        if not trained:
            return
        if self.is_measured:
            self.measurements.before_average(block, trained, self.state.step)
        stepping = trained.has_gradients()
        if True not in stepping:
            # A closure may compute the gradients only within the update.
            stepping = ~stepping
        factors = correction_factors(trained.optimizer, share, self.state.peak_rates)
        self._update_of(block).prepare_correction(trained, stepping, self.gains.values, factors, self.averages.adopt)

    def shares_second_moments(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether the replicas of this optimizer have the same second moments."""
        return self.is_coupled and self._uses_gain and optimizer_kinds.has_second_moments(optimizer)

    def share_second_moments(self, blocks: Sequence[Block]) -> None:
        """Before the first optimizer's `before_update`, let the updates of all replicas have the same denominators."""
        self._share_second_moments([self._find_trained(index, block) for index, block in enumerate(blocks)])

    def _share_second_moments(self, blocks: Sequence[Trained], skips: bool = False) -> None:
        if not blocks[0]:
            return
        # The first step has no second moments yet to which the mean could be added later.
        delays = self._may_delay_squares and self.state.step > 0
        averaged = float(min(self.size, GRAPH_FLOOR))
        if self.controller:
            self.controller.require_precision()
            plan = self.controller.plan
            delays = plan.delays_squares
            averaged = plan.groups.size / plan.period
        floors = Floors.build(blocks[0], self.gains.values, self.state.step, averaged)
        self.second_moments.share(blocks, self._mixer, floors, self._nodes, delays, skips)

    def _update_of(self, block: int) -> LocalUpdate:
        if block not in self._updates:
            self._updates[block] = LocalUpdate()
        return self._updates[block]

    def before_update(
        self, optimizer: torch.optim.Optimizer, block: int = 0, rows: int = 1, skips: bool = False
    ) -> None:
        """Prepare the step of an optimizer whose gradients are ready.

        Args:
            optimizer: of one replica, or of several.
            block: its number, in the simulator.
            rows: the number of replicas that are stacked in its parameters.
            skips: whether it takes no step, because its gradients have overflowed.
        """
        self._before_update(block, self._find_trained(block, Block(optimizer, rows)), skips)

    def _before_update(self, block: int, trained: Trained, skips: bool) -> None:
        stepping = trained.has_gradients() & (not skips)
        self._stepping = (trained, stepping)
        if trained and self.is_measured:
            self._begin_sample(block, trained, skips)
        if self._needs_gain(trained.optimizer):
            self._update_of(block).begin(trained, stepping, self.gains.values)
        elif self._clipping_gain > 1 and True in stepping:
            # Scaling the update instead would scale the weight decay too.
            gradients: list[Any] = [parameter.grad for parameter in trained.parameters.select(stepping)]
            torch._foreach_mul_(gradients, self.clipping.gain)

    def _needs_gain(self, optimizer: torch.optim.Optimizer) -> bool:
        return self._uses_gain and optimizer_kinds.normalizes(optimizer)

    def _begin_sample(self, block: int, trained: Trained, skips: bool) -> None:
        optimizer = trained.optimizer
        measurement = Measurement(
            step=self.state.step,
            level=self.controller.rung if self.controller else 0,
            lengths=trained.whole_lengths(),
            positions=trained.positions.tolist(),
            epsilons=trained.by_group(optimizer_kinds.epsilon).tolist() if self._needs_gain(optimizer) else [],
            by_update=optimizer_kinds.orthogonalizes(optimizer, trained.parameters.tensors),
            run=self.controller.delays.run if self.controller else 0,
            reports_jumps=bool(self.bits),
            has_momenta=self._is_clipped,
        )
        gradients = missing_tensors(len(trained)) if skips else TensorList(trained.effective_gradients())
        momenta = self._momenta(block, trained) if measurement.has_momenta else None
        self.measurements.before_update(measurement, trained, gradients, momenta)

    def _momenta(self, block: int, trained: Trained) -> Momenta:
        """Return Adam's momenta before this step."""
        states = trained.states()
        steps = self._update_of(block).steps_of(trained, states)
        biases = trained.by_step(lambda group, step: 1 - float(group["betas"][0]) ** max(1, step), steps)
        return Momenta(trained.read_state(states, "exp_avg"), biases.tolist())

    def after_update(self, optimizer: torch.optim.Optimizer, block: int = 0) -> None:
        """Complete the step of an optimizer: apply the gain, and remember what the average will change."""
        assert self._stepping
        trained, stepping = self._stepping
        self._stepping = None
        self._lists.pop(block, None)
        # A custom optimizer may have assigned to `data`.
        trained.parameters = trained.parameters.current()
        update = self._update_of(block)
        update.count_step(trained, stepping)
        is_copied = update.apply_gain(trained)
        self.second_moments.after_update(block)
        self.measurements.after_update(block)
        if self.controller:
            factors = correction_factors(optimizer, self._share, self.state.peak_rates)
            update.prepare_correction(trained, stepping, self.gains.values, factors, self.averages.adopt, is_copied)
        self.updated[block] = trained.positions[stepping]

    @torch.no_grad()
    def correct_momentum(self, arrived: Collection[int] | None = None) -> None:
        """Feed the average back into the momentum: of the parameters with these ids, or of all that are left."""
        for update in self._updates.values():
            update.correct_momentum(arrived)

    def end_step(self, blocks: int = 1) -> None:
        """Start the sum of the samples once so many optimizers have given theirs, and use the sums that are due."""
        if measurement := self.measurements.complete(blocks):
            self._start_sum(measurement)
        self._count_step()
        if self.state.step == 0 and self.second_moments.has_floors:
            self._find_clipping()
        for measurement, mean in self.measurements.take_due(self._last_due_step, self.traffic):
            if measurement.reports_jumps:
                self.averages.receive(measurement.step, mean[-1])
            if estimates := estimates_of(measurement, mean):
                self._use(measurement, estimates)
        self.loss = None
        self._shrinkage = None
        self.state.step += 1

    @property
    def _is_clipped(self) -> bool:
        """Whether replicas with floors clip their own gradients, which changes the rule for their gain."""
        return self.second_moments.has_floors and self.clipping.shrinkage < CLIPPED

    def _find_clipping(self) -> None:
        """Learn at once whether the first step was clipped. It has waited for all ranks anyway."""
        for measurement, pending in self.measurements.pending:
            if estimates := estimates_of(measurement, pending.wait()):
                self.clipping.shrinkage = estimates.shrinkage

    def _last_due_step(self) -> int:
        if self.state.step < PROMPT_STEPS and self._is_clipped:
            return self.state.step
        return self.state.step - (self.controller.lag if self.controller else LAG)

    def _start_sum(self, measurement: Measurement) -> None:
        step = self.state.step
        numbers = []
        if self.needs_loss and measurement.epsilons:
            numbers.append(self.loss)
        if measurement.reports_jumps:
            numbers.append(self.averages.report(step))
        self.measurements.start_sum(numbers, self._measure_clipping(), self.size, self.traffic)
        limit = min(MAX_GAP, 1 + step // STEPS_PER_GAP)
        self.state.due = step + 1 + int(hash64(np.array([step], np.uint64))[0]) % limit

    def note_clipping(self, optimizer: torch.optim.Optimizer, factors: Tensor) -> None:
        """Note that clipping has multiplied the local replicas' gradients of this step by these factors."""
        if optimizer_kinds.is_linear(optimizer) or self.is_coupled:
            # A gradient that has overflowed is skipped, not clipped.
            self._shrinkage = factors.where(factors > 0, 1).mean()

    def _measure_clipping(self) -> Callable[[], float]:
        """Return a function that gives the mean factor by which this step's gradients were clipped."""
        if self._shrinkage is None:
            return lambda: 1.0
        shrinkage = accelerator.HostCopy(self._shrinkage)
        return lambda: float(shrinkage.values())

    def _count_step(self) -> None:
        state = self.state
        state.counted_steps += 1
        state.gain_sum += self.gain
        state.excess_sum += state.excess
        if self.controller:
            plan = self.controller.plan
            size = plan.groups.size if plan.averages else 1
            state.group_steps[size] = state.group_steps.get(size, 0) + 1
            state.delayed_steps += plan.is_delayed
            state.bits_sum += plan.bits or 0
            self.controller.count_step()

    def _use(self, measurement: Measurement, estimates: statistics.Estimates) -> None:
        state = self.state
        steps = max(1, measurement.step - state.last_used)
        state.last_used = measurement.step
        # Clipping would make changes of the loss look smaller than they are. Adam's tolerance was chosen with that.
        unit = 1.0 if measurement.epsilons else estimates.shrinkage
        state.excess = estimates.excess / unit
        self.clipping.update(estimates.shrinkage, measurement.lengths @ estimates.gradients, steps, self.size)
        has_floors = self.second_moments.has_floors
        # A clipped step that was sampled without the momenta would dominate the running means for long.
        lacks_momenta = has_floors and estimates.shrinkage < CLIPPED and not measurement.has_momenta
        if self._caps_gain and measurement.epsilons:
            self.gain_cap.update(state.excess, estimates.loss, estimates.decrease, steps, self.size)
        if measurement.epsilons and not lacks_momenta:
            by_update = np.array(measurement.by_update)
            squares = np.where(by_update[:, None], estimates.updates, estimates.deviations)
            epsilons = np.where(by_update, 0.0, measurement.epsilons).tolist()
            is_clipped = measurement.has_momenta
            cap = self.gain_cap.value if self._caps_gain else math.inf
            self.gains.update(measurement.positions, squares, epsilons, steps, self.size, has_floors, is_clipped, cap)
        if self.controller:
            if estimates.shrinkage < 1:
                self.controller.require_precision()
            self.controller.observe(
                measurement.level, state.excess, estimates.decrease / unit, steps, measurement.run, estimates.loss
            )

    def summary(self) -> dict[str, Any]:
        """Return the means over the steps since the last call, as entries of a record."""
        return self.state.take_summary(self.may_delay)

    def resize(self, size: int, means: BackgroundMeans, cycle: GroupCycle | None) -> None:
        """Go on with another number of replicas, which can form these groups; measurements begin anew."""
        if cycle and self.controller:
            self.controller.resize(cycle.sizes, cycle.nodes)
        self.size = size
        self._updates = {}
        # A rank has died, so the pending work of these two is dropped without waiting for it.
        self._replace_averages()
        self.second_moments = SecondMoments(size)
        self.measurements.restart(means)

    def state_dict(self) -> dict[str, Any]:
        """Return the state. A rank may call this alone."""
        return {
            "size": self.size,
            "loop": asdict(self.state),
            "gains": asdict(self.gains),
            "gain_cap": asdict(self.gain_cap),
            "clipping": asdict(self.clipping),
            "controller": self.controller.state_dict() if self.controller else None,
            "squares": self.second_moments.state_dict(),
            **self.averages.state_dict(),
            **self.measurements.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken; unless they are asynchronous, all ranks call it in the same step."""
        if state["size"] != self.size:
            # The gain grows with the number of replicas, and a new running mean is right from its first measurement.
            state = initial_state(self.size) | {name: state[name] for name in ("loop", "controller", "partial")}
        self.state = FeedbackState(**copy.deepcopy(state["loop"]))
        self.gains = Gains(**copy.deepcopy(state["gains"]))
        self.gain_cap = GainCap(**stored_gain_cap(state))
        self.clipping = Clipping(**state["clipping"])
        self.measurements.load_state_dict(state)
        if self.measurements.is_asynchronous:
            return
        self._updates = {}
        self.second_moments.load_state_dict(state.get("squares"))
        if self.controller:
            self.averages.reset()
            self.controller.load_state_dict(state["controller"])
            self._replace_averages()
            self.averages.load_state_dict(state)


def estimates_of(measurement: Measurement, mean: np.ndarray) -> statistics.Estimates | None:
    """Return what the mean of a measurement shows, or None if it is not finite."""
    values = mean[:-1] if measurement.reports_jumps else mean
    return statistics.sampler(tuple(measurement.lengths)).estimates(values, measurement.has_momenta)


def initial_state(size: int) -> dict[str, Any]:
    """Return the state of the loop of so many replicas before the first step."""
    empty: dict[str, Any] = {"clipping": {}, "controller": None, "pending": [], "partial": None}
    gains = {"gains": asdict(Gains()), "gain_cap": asdict(GainCap())}
    return {"size": size, "loop": asdict(FeedbackState()), **gains, **empty}
