"""The feedback loop around the local update, written once for ranks and for the simulator.

In some steps the replicas are measured. A few steps later, all ranks derive the same gains from that.
"""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import starmap
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds, statistics
from hvd_gossip.algorithms.feedback.clipping import Clipping
from hvd_gossip.algorithms.feedback.gain import GainCap, Gains
from hvd_gossip.algorithms.feedback.local_update import LocalUpdate
from hvd_gossip.algorithms.feedback.measurements import Measurement, Measurements, Momenta
from hvd_gossip.algorithms.feedback.second_moments import Floors, SecondMoments
from hvd_gossip.algorithms.feedback.trained import Block, Outlines, Trained, trained_parameters
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.graphs.seeds import hash64
from hvd_gossip.migrations.states import upgrade_feedback
from hvd_gossip.mixing.background_means import BackgroundMeans
from hvd_gossip.mixing.base import Mixer
from hvd_gossip.mixing.kernels.tensor_lists import Mask, missing_tensors
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils import accelerator

__all__ = ["Block", "Feedback", "initial_state"]

LAG = 2
"""Steps from a measurement to its use."""
MAX_GAP, STEPS_PER_GAP = 7, 48
"""The gaps between measurements are random, so that no period can alias them. Their limit starts at one step, since
training changes fastest in the beginning, and grows by one after so many steps."""
CLIPPED = 0.95
"""Adam's gradients count as clipped once clipping shrinks them by this factor on average."""
PROMPT_STEPS = 4
"""With clipping, this many first steps wait for their own measurement. A short run does not make up for a late gain."""


@dataclass
class FeedbackState:
    """What the loop remembers; with a synchronous algorithm it is the same on all ranks.

    Attributes:
        step: the number of steps so far.
        due: the next step that is measured.
        last_used: the step of the last measurement that was used.
        excess: the last measured excess loss.
        counted_steps: the number of steps since the last summary.
        gain_sum: the sum of the mean gain over these steps.
    """

    step: int = 0
    due: int = 0
    last_used: int = -1
    excess: float = 0.0
    counted_steps: int = 0
    gain_sum: float = 0.0

    def take_summary(self) -> dict[str, Any]:
        """Return the means over the counted steps, and begin to count anew."""
        entries = {"gain": self.gain_sum / self.counted_steps} if self.counted_steps else {}
        self.counted_steps = 0
        self.gain_sum = 0.0
        return entries


class Feedback:
    """Measure the replicas, and scale their updates by the gain.

    A runner calls `follow` once. In each step it calls `begin_step`, `before_update` and `after_update` around each
    optimizer's update, `start_squares` and `end_step`.

    Args:
        size: the number of replicas.
        means: the object that averages the samples across replicas.
        is_asynchronous: whether the replicas step at their own pace. Each measurement is then used when it arrives,
            and the next one starts only then.

    Attributes:
        second_moments: shares the squared gradients.
        gain_cap: the largest gain that the graph allows at present.
        traffic: the data that one rank has sent for measurements.
        trained_ids: the ids of the averaged parameters, if these differ from the parameters that require a gradient.
        is_coupled: whether all replicas update the same parameters in each step, and share their second moments.
        caps_gain: whether the gain is capped by the excess loss.
        is_plain: whether no code of the script runs in this step, so that its tensors stay where they are.
        updated: for each optimizer, its parameters in this step, and which of them it updates.
    """

    is_delayed = False
    _mixer: Mixer

    def __init__(self, size: int, means: BackgroundMeans, is_asynchronous: bool = False) -> None:
        self.size = size
        self.second_moments = SecondMoments(size)
        self.measurements = self._new_measurements(means, is_asynchronous)
        self.state = FeedbackState()
        self.gains = Gains()
        self.gain_cap = GainCap()
        self.clipping = Clipping()
        self.traffic = Traffic()
        self.trained_ids: Collection[int] | None = None
        self.is_coupled = False
        self.updated: dict[int, tuple[Trained, Mask]] = {}
        self.caps_gain = False
        self._may_delay_squares = False
        self._shrinkage: Tensor | None = None
        self._updates: dict[int, LocalUpdate] = {}
        self.is_plain = False
        self._trained: dict[int, Trained] = {}
        self._outlines: dict[int, Outlines] = defaultdict(dict)

    def follow(self, capabilities: Capabilities, streams: bool) -> None:
        """Serve an algorithm from the next step on. The gains of an earlier one remain valid."""
        self.is_coupled = capabilities.averages_every_step
        self.caps_gain = self.is_coupled or streams
        # An average that begins a step would have to wait for the squares, or they for it.
        self._may_delay_squares = not capabilities.overlaps_backward

    def _new_measurements(self, means: BackgroundMeans, is_asynchronous: bool) -> Measurements:
        return Measurements(means, is_asynchronous)

    @property
    def gain(self) -> float:
        """The factor by which updates are scaled, averaged over the trained tensors."""
        return self.gains.mean * self._clipping_gain

    @property
    def _clipping_gain(self) -> float:
        # Replicas that wait for each other in each step clip by a common factor instead.
        return 1.0 if self.is_coupled else self.clipping.gain

    @property
    def excess_loss(self) -> float:
        """The latest estimate of how much the replicas' mean loss exceeds the loss of the averaged model."""
        return self.state.excess

    @property
    def is_measured(self) -> bool:
        """Whether this step is measured."""
        is_busy = self.measurements.is_asynchronous and self.measurements.pending
        return self.state.step >= self.state.due and not is_busy

    def begin_step(self, blocks: Callable[[], Iterable[Block]], mixer: Mixer) -> None:
        """Take the squares that the last step has left to this one. `mixer` averages those of this step."""
        self._mixer = mixer
        self._release_tensors()
        if self.second_moments.delayed:
            self.second_moments.take_delayed(list(starmap(self._find_trained, enumerate(blocks()))), mixer)

    def _release_tensors(self) -> None:
        """Forget what a step has read of the optimizers, whose state the script may replace or move afterwards."""
        self._trained.clear()
        self.updated.clear()

    def _find_trained(self, index: int, block: Block) -> Trained:
        """Return the parameters that an optimizer trains now, and make room for their gains."""
        if self.is_plain and index in self._trained:
            return self._trained[index]
        trained = trained_parameters(block, self.trained_ids, self._outlines[index], self.is_plain)
        self._trained[index] = trained
        if trained:
            self.gains.extend(int(trained.positions[-1]) + 1)
        return trained

    def start_squares(self) -> None:
        """Start the mean of delayed squares. They come last, so that they do not hold up a blocking average."""
        self.second_moments.start_delayed(self._mixer)

    def shares_second_moments(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether the replicas of this optimizer have the same second moments."""
        return self.is_coupled and optimizer_kinds.has_second_moments(optimizer)

    def share_second_moments(self, blocks: Sequence[Block]) -> None:
        """Before the first optimizer's `before_update`, let the updates of all replicas have the same denominators."""
        self._share_second_moments([self._find_trained(index, block) for index, block in enumerate(blocks)])

    def _share_second_moments(self, blocks: Sequence[Trained], skips: bool = False) -> None:
        if not blocks[0]:
            return
        # The first step has no second moments yet to which the mean could be added later.
        delays = self._may_delay_squares and self.state.step > 0
        floors = Floors.build(blocks[0], self.gains.values, self.state.step, self.size)
        self.second_moments.share(blocks, self._mixer, floors, delays, skips)

    def update_of(self, block: int) -> LocalUpdate:
        """Return what changes the update of the optimizer with this number."""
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
        self.updated[block] = (trained, stepping)
        if trained and self.is_measured:
            self._begin_sample(block, trained, skips)
        if optimizer_kinds.normalizes(trained.optimizer):
            self.update_of(block).begin(trained, stepping, self.gains.values)
        elif self._clipping_gain > 1 and True in stepping:
            # Scaling the update instead would scale the weight decay too.
            gradients: list[Any] = [parameter.grad for parameter in trained.parameters.select(stepping)]
            torch._foreach_mul_(gradients, self.clipping.gain)

    def _begin_sample(self, block: int, trained: Trained, skips: bool) -> None:
        optimizer = trained.optimizer
        needs_gain = optimizer_kinds.normalizes(optimizer)
        measurement = Measurement(
            step=self.state.step,
            lengths=trained.whole_lengths(),
            positions=trained.positions.tolist(),
            epsilons=trained.by_group(optimizer_kinds.epsilon).tolist() if needs_gain else [],
            by_update=optimizer_kinds.orthogonalizes(optimizer, trained.parameters.tensors),
            has_momenta=self._is_clipped,
        )
        gradients = missing_tensors(len(trained)) if skips else trained.read("gradients", trained.effective_gradients())
        momenta = self._momenta(block, trained) if measurement.has_momenta else None
        self.measurements.before_update(measurement, trained, gradients, momenta)

    def _momenta(self, block: int, trained: Trained) -> Momenta:
        """Return Adam's momenta before this step."""
        steps = self.update_of(block).steps_of(trained)
        biases = trained.by_step(lambda group, step: 1 - float(group["betas"][0]) ** max(1, step), steps)
        return Momenta(trained.read_state("exp_avg"), biases.tolist())

    def after_update(self, optimizer: torch.optim.Optimizer, block: int = 0) -> None:
        """Complete the step of an optimizer: apply the gain, and remember what the average will change."""
        trained, stepping = self.updated[block]
        trained.parameters = trained.current(trained.parameters)
        update = self.update_of(block)
        update.count_step(trained, stepping)
        update.apply_gain(trained)
        self.second_moments.after_update(block)
        self.measurements.after_update(block, trained)

    def end_step(self, blocks: int = 1) -> None:
        """Start the sum of the samples once so many optimizers have given theirs, and use the sums that are due."""
        if self.measurements.is_complete(blocks):
            self._start_sum()
        self.state.counted_steps += 1
        self.state.gain_sum += self.gain
        if self.state.step == 0 and self.second_moments.has_floors:
            self._find_clipping()
        for measurement, mean in self.measurements.take_due(self._last_due_step, self.traffic):
            if estimates := estimates_of(measurement, mean):
                self._use(measurement, estimates)
        self._shrinkage = None
        self._release_tensors()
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
        return self.state.step - LAG

    def _start_sum(self) -> None:
        step = self.state.step
        self.measurements.start_sum(self._measure_clipping(), self.size, self.traffic)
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
        if self.caps_gain and measurement.epsilons:
            self.gain_cap.update(state.excess, estimates.decrease, steps, measurement.step + 1, self.size)
        if measurement.epsilons and not lacks_momenta:
            by_update = np.array(measurement.by_update)
            squares = np.where(by_update[:, None], estimates.updates, estimates.deviations)
            epsilons = np.where(by_update, 0.0, measurement.epsilons).tolist()
            is_clipped = measurement.has_momenta
            cap = self.gain_cap.value if self.caps_gain else math.inf
            self.gains.update(measurement.positions, squares, epsilons, steps, self.size, has_floors, is_clipped, cap)

    def summary(self) -> dict[str, Any]:
        """Return the means over the steps since the last call, as entries of a record."""
        return self.state.take_summary()

    def resize(self, size: int, means: BackgroundMeans) -> None:
        """Go on with another number of replicas; measurements begin anew."""
        self.size = size
        self._updates = {}
        # A rank has died, so the pending squares are dropped without waiting for them.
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
            "squares": self.second_moments.state_dict(),
            **self.measurements.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken; unless they are asynchronous, all ranks call it in the same step."""
        state = upgrade_feedback(state)
        if state["size"] != self.size:
            # The gain grows with the number of replicas, and a new running mean is right from its first measurement.
            state = initial_state(self.size) | {name: state[name] for name in ("loop", "partial")}
        self.state = FeedbackState(**copy.deepcopy(state["loop"]))
        self.gains = Gains(**copy.deepcopy(state["gains"]))
        self.gain_cap = GainCap(**state["gain_cap"])
        self.clipping = Clipping(**state["clipping"])
        self.measurements.load_state_dict(state)
        if self.measurements.is_asynchronous:
            return
        self._updates = {}
        self.second_moments.load_state_dict(state["squares"])


def estimates_of(measurement: Measurement, mean: np.ndarray) -> statistics.Estimates | None:
    """Return what the mean of a measurement shows, or None if it is not finite."""
    return statistics.sampler(tuple(measurement.lengths)).estimates(mean, measurement.has_momenta)


def initial_state(size: int) -> dict[str, Any]:
    """Return the state of the loop of so many replicas before the first step."""
    empty: dict[str, Any] = {"clipping": {}, "squares": None, "pending": [], "partial": None}
    gains = {"gains": asdict(Gains()), "gain_cap": asdict(GainCap())}
    return {"size": size, "loop": asdict(FeedbackState()), **gains, **empty}
