"""The feedback loop around the local update, written once for ranks and for the simulator.

In some steps each replica samples its gradient, its parameters and its update. The samples are summed over all replicas
in the background. Every rank uses the sum exactly `LAG` steps later, so all ranks compute the same gains and choose
the same groups without waiting for each other in the current step.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds, statistics
from hvd_gossip.algorithms.feedback.anchor import Anchor
from hvd_gossip.algorithms.feedback.clipping import Clipping
from hvd_gossip.algorithms.feedback.controller import Controller
from hvd_gossip.algorithms.feedback.gain import Gains
from hvd_gossip.algorithms.feedback.local_update import (
    Block,
    LocalUpdate,
    Trained,
    effective_gradients,
    trained_parameters,
    whole_of,
)
from hvd_gossip.algorithms.feedback.second_moments import SecondMoments
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.graphs.seeds import hash64
from hvd_gossip.mixing.background_means import BackgroundMeans, PendingMean
from hvd_gossip.mixing.base import Mixer
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils import accelerator

__all__ = ["Block", "Feedback", "Method"]

LAG = 2
"""Steps from a measurement to its use."""
DELAYED_LAG = 4
"""The same where averages may be delayed. Ranks then drift further apart, and the sum advances only inside MPI."""
MAX_GAP, STEPS_PER_GAP = 7, 48
"""The gaps between measurements are random, so that no period can alias them. Their limit starts at one step, since
training changes fastest in the beginning, and grows by one after so many steps."""
MIN_RATE_PART = 0.1
"""Corrections are divided by at least this part of the highest learning rate so far. Otherwise a rate near zero would
inflate the momentum, and a warm restart would throw the replicas apart."""


class Method(Protocol):
    """What the loop needs to know about an `Algorithm`."""

    @property
    def asynchronous(self) -> bool: ...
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


class Measurement(NamedTuple):
    """What is needed to read a sum of samples.

    Attributes:
        step: in which it was taken.
        level: of the controller in that step.
        lengths: of the sampled tensors.
        positions: of the same tensors.
        epsilons: what the optimizer adds to the size of each one's gradient; empty if it needs no gain.
        by_update: whether each one's update has a fixed length, so that the gain follows from the updates.
        run: the number of delayed averages that preceded that step.
        reports_jumps: whether the last value is the part of the replicas whose parameters have jumped.
    """

    step: int
    level: int
    lengths: tuple[int, ...]
    positions: list[int]
    epsilons: list[float]
    by_update: list[bool]
    run: int = 0
    reports_jumps: bool = False


class Sampling(NamedTuple):
    """A sample that is completed after the update.

    Attributes:
        measurement: what it belongs to.
        parameters: the sampled tensors.
        coordinates: of each of them.
        values: the gradients and the parameters before the update, `[replicas, samples]` each.
    """

    measurement: Measurement
    parameters: list[Tensor]
    coordinates: list[slice]
    values: list[Tensor]


class Feedback:
    """Measure the replicas, scale their updates by the gain, and let a controller choose their groups.

    A runner calls `before_update` and `after_update` around each optimizer's step, and finally `end_step`. That is all
    that the gain needs. An algorithm that corrects the momentum also calls `prepare_average` before the update, or
    `prepare_delayed_average` before a delayed average, and `correct_momentum` once the average has arrived. If its
    controller may delay, it begins a step with `take_delayed_squares` and ends it with `start_delayed_squares`.

    Args:
        size: the number of replicas.
        means: the object that averages the samples across replicas.
        algorithm: determines whether the gain is used and whether the replicas run asynchronously. If they do, each
            measurement is used when it arrives, and the next measurement starts only then.
        controller: the controller that chooses the groups, or None to apply only the gain.
        alternative: another kind of controller, which takes over if a state of its kind is loaded, or None.

    Attributes:
        anchor: the state of few-bit averages.
        traffic: the data that one rank has sent for measurements.
        trained_ids: the ids of the averaged parameters, if these differ from the parameters that require a gradient.
        is_coupled: whether all replicas update the same parameters in each step, and share their second moments.
        mixer: averages the squared gradients. The runner sets it in each step.
        loss: the sum of the magnitudes of the local replicas' losses in this step, if the runner knows it.
    """

    mixer: Mixer

    def __init__(
        self,
        size: int,
        means: BackgroundMeans,
        algorithm: Method,
        controller: Controller | None,
        alternative: Controller | None = None,
    ) -> None:
        self.size = size
        self.means = means
        self.controller = controller
        self._preferred = controller
        self._alternative = alternative
        self.anchor = Anchor()
        self.state = FeedbackState()
        self.gains = Gains()
        self.clipping = Clipping()
        self.traffic = Traffic()
        self.trained_ids: Collection[int] | None = None
        self.is_asynchronous = algorithm.asynchronous
        self._uses_gain = bool(algorithm.uses_gain)
        self.is_coupled = algorithm.chooses_groups or algorithm.capabilities.averages_every_step
        self._second_moments = SecondMoments(size)
        self.loss: Tensor | None = None
        self._uses_loss = False
        self._share = 0.0
        self._updates: dict[int, LocalUpdate] = {}
        self._stepping: list[Trained] = []
        self._samples: dict[int, Tensor] = {}
        self._before_average: dict[int, Tensor] = {}
        self._sampling: Sampling | None = None
        self._measurement: Measurement | None = None
        self._pending: deque[tuple[Measurement, PendingMean]] = deque()
        self._started = 0

    @property
    def gain(self) -> float:
        """The factor by which updates are scaled, averaged over the trained tensors."""
        return self.gains.mean * self.clipping.gain

    @property
    def excess_loss(self) -> float:
        """The latest estimate of how much the replicas' mean loss exceeds the loss of the averaged model."""
        return self.state.excess

    @property
    def group_size(self) -> int | None:
        """The number of ranks in each averaging group, or None if the algorithm uses its own graph."""
        return self.controller.group_size if self.controller else None

    @property
    def bits(self) -> int | None:
        """The number of bits in which each value of the next average travels, or None without few-bit averages."""
        return self.controller.bits if self.controller else None

    @property
    def period(self) -> int:
        """The number of steps between averages."""
        return self.controller.period if self.controller else 1

    @property
    def may_delay(self) -> bool:
        """Whether a step may leave its average to the next one."""
        return bool(self.controller and self.controller.may_delay)

    @property
    def unaveraged_steps(self) -> int:
        """The largest number of steps that the controller has not yet followed with an average."""
        return self.controller.unaveraged_steps if self.controller else 0

    @property
    def is_delayed(self) -> bool:
        """Whether the average of the last step arrives only after the next gradient has been computed."""
        return bool(self.controller and self.controller.state.delayed)

    @property
    def has_delayed_squares(self) -> bool:
        """Whether the mean of the last step's squared gradients arrives only in the next step."""
        return self._second_moments.delayed is not None

    @property
    def is_measured(self) -> bool:
        """Whether this step is measured."""
        if self.controller and self.controller.ends_run:
            return True
        return self.state.step >= self.state.due and not (self.is_asynchronous and self._pending)

    def prepare_average(self, share: float) -> None:
        """Let the next update remember its result, so that this share of the following average can be fed back."""
        self._share = share

    def start_delayed_squares(self) -> None:
        """Start the mean of this step's squared gradients, if it is delayed."""
        self._second_moments.start_delayed(self.mixer)

    def take_delayed_squares(self, blocks: Iterable[Block]) -> None:
        """Add the delayed mean of the last step's squared gradients to the second moments."""
        self._second_moments.nodes = self.controller.nodes if self.controller else ()
        self._second_moments.take_delayed(list(blocks), self.mixer)

    def prepare_delayed_average(self, blocks: Iterable[Block], share: float) -> None:
        """Remember the parameters before their delayed average."""
        for block, (optimizer, rows) in enumerate(blocks):
            trained = trained_parameters(optimizer, self.trained_ids)
            if not trained:
                continue
            parameters = [t.parameter for t in trained]
            if self.is_measured:
                _, coordinates, like = self._choose_sample(parameters, rows)
                self._before_average[block] = self._take(parameters, parameters, coordinates, rows, like)
            self.gains.extend(trained[-1].position + 1)
            # A closure may compute the gradients only within the update.
            stepping = [t for t in trained if t.parameter.grad is not None] or trained
            factors = self._correction_factors(optimizer, share)
            self._update_of(block).prepare_correction(optimizer, stepping, self.gains.values, factors)

    def shares_second_moments(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether the replicas of this optimizer have the same second moments."""
        return self.is_coupled and self._uses_gain and optimizer_kinds.has_second_moments(optimizer)

    def share_second_moments(self, blocks: Sequence[Block], skips: bool = False) -> None:
        """Before the first optimizer's `before_update`, let the updates of all replicas have the same denominators."""
        trained = [trained_parameters(block.optimizer, self.trained_ids) for block in blocks]
        if trained[0]:
            if self.controller:
                self._second_moments.bits = self.controller.square_bits
                self._second_moments.nodes = self.controller.nodes
            delays = bool(self.controller and self.controller.delays_squares)
            delays = delays and optimizer_kinds.may_delay_second_moments(blocks[0].optimizer)
            self._second_moments.share(blocks, trained, self.mixer, delays, skips)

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
        trained = trained_parameters(optimizer, self.trained_ids)
        self._stepping = [] if skips else [t for t in trained if t.parameter.grad is not None]
        if trained:
            self.gains.extend(trained[-1].position + 1)
        if trained and self.is_measured:
            self._begin_sample(optimizer, trained, rows, skips)
        if self._needs_gain(optimizer):
            self._update_of(block).begin(Block(optimizer, rows), self._stepping, self.gains.values)
        elif self._uses_gain and self._stepping and self.clipping.gain > 1:
            # Scaling the update instead would scale the weight decay too.
            gradients: list[Any] = [t.parameter.grad for t in self._stepping]
            torch._foreach_mul_(gradients, self.clipping.gain)

    def _needs_gain(self, optimizer: torch.optim.Optimizer) -> bool:
        return self._uses_gain and optimizer_kinds.normalizes(optimizer)

    def _choose_sample(self, parameters: list[Tensor], rows: int) -> tuple[tuple[int, ...], list[slice], Tensor]:
        """Return the lengths of the parameters, this step's coordinates, and an empty tensor of the samples' kind."""
        lengths = tuple(statistics.real_length(whole_of(p)) // rows for p in parameters)
        # Asynchronous replicas agree on the number of the measurement, but not on that of the step.
        seed = self._started if self.is_asynchronous else self.state.step
        coordinates = statistics.sampler(lengths).coordinates(seed)
        is_double = parameters[0].dtype.to_real() == torch.float64
        like = parameters[0].new_empty(0, dtype=torch.float64 if is_double else torch.float32)
        return lengths, coordinates, like

    def _begin_sample(self, optimizer: torch.optim.Optimizer, trained: list[Trained], rows: int, skips: bool) -> None:
        parameters = [t.parameter for t in trained]
        lengths, coordinates, like = self._choose_sample(parameters, rows)
        gradients = [None] * len(trained) if skips else effective_gradients(optimizer, trained)
        samples = [self._take(tensors, parameters, coordinates, rows, like) for tensors in (gradients, parameters)]
        groups = [optimizer.param_groups[t.group_index] for t in trained]
        epsilons = list(map(optimizer_kinds.epsilon, groups)) if self._needs_gain(optimizer) else []
        by_update = [optimizer_kinds.orthogonalizes(optimizer, p) for p in parameters]
        level = self.controller.level if self.controller else 0
        run = self.controller.state.run if self.controller else 0
        positions = [t.position for t in trained]
        measurement = Measurement(self.state.step, level, lengths, positions, epsilons, by_update, run, bool(self.bits))
        self._uses_loss = bool(self.controller and epsilons)
        self._sampling = Sampling(measurement, parameters, coordinates, samples)

    def _take(
        self,
        tensors: Sequence[Tensor | None],
        parameters: Sequence[Tensor],
        coordinates: Sequence[slice],
        rows: int,
        like: Tensor,
    ) -> Tensor:
        """Return samples of the parameters, or of their gradients, as `statistics.take` does."""
        return statistics.take(tensors, coordinates, rows, like)

    def _complete_samples(self, samples: Tensor) -> Tensor:
        """Return the samples of whole replicas; a rank that holds a shard has taken only a part of them."""
        return samples

    def after_update(self, optimizer: torch.optim.Optimizer, block: int = 0) -> None:
        """Complete the step of an optimizer: apply the gain, and remember what the average will change."""
        update = self._update_of(block)
        update.count_step(self._stepping)
        update.apply_gain()
        self._second_moments.after_update(block)
        if self._sampling:
            self._measurement, parameters, coordinates, samples = self._sampling
            updated = self._take(parameters, parameters, coordinates, len(samples[0]), samples[0])
            if (x := self._before_average.pop(block, None)) is not None:
                # The excess loss belongs to the point of the gradient, and the average is no part of the update.
                updated += x - samples[1]
                samples[1] = x
            self._samples[block] = self._complete_samples(torch.stack([*samples, updated]))
            self._sampling = None
        if self.controller:
            factors = self._correction_factors(optimizer, self._share)
            update.prepare_correction(optimizer, self._stepping if self._share else [], self.gains.values, factors)
        self._stepping = []

    def _correction_factors(self, optimizer: torch.optim.Optimizer, share: float) -> list[float]:
        """Return for each parameter group the share of the average that is fed back, over the learning rate."""
        if not isinstance(optimizer, optimizer_kinds.WITH_MOMENTUM):
            return [0.0] * len(optimizer.param_groups)
        rates = [float(group["lr"]) for group in optimizer.param_groups]
        peaks = self.state.peak_rates + rates[len(self.state.peak_rates) :]
        self.state.peak_rates = list(map(max, rates, peaks))
        divisors = (max(rate, MIN_RATE_PART * peak) for rate, peak in zip(rates, peaks, strict=False))
        return [share / divisor if divisor else 0.0 for divisor in divisors]

    @torch.no_grad()
    def correct_momentum(self, arrived: Collection[int] | None = None) -> None:
        """Feed the average back into the momentum: of the parameters with these ids, or of all that are left."""
        for update in self._updates.values():
            update.correct_momentum(arrived)

    def end_step(self, blocks: int = 1) -> None:
        """Start the sum of the samples once so many optimizers have given theirs, and use the sums that are due."""
        state = self.state
        if self._measurement and len(self._samples) >= blocks:
            self._start_mean(self._measurement)
        self._count_step()
        self.means.progress()
        while self._pending and self._is_due(*self._pending[0]):
            measurement, pending = self._pending.popleft()
            with self.traffic.timed():
                mean = pending.wait()
            if measurement.reports_jumps:
                self.anchor.wants_exact = bool(mean[-1] > 0)
                mean = mean[:-1]
            if estimates := statistics.sampler(tuple(measurement.lengths)).estimates(mean):
                self._use(measurement, estimates)
        self.loss = None
        state.step += 1

    def _is_due(self, measurement: Measurement, pending: PendingMean) -> bool:
        if self.is_asynchronous:
            return pending.is_done()
        lag = DELAYED_LAG if self.controller and self.controller.lets_ranks_drift else LAG
        return self.state.step >= measurement.step + lag

    def _start_mean(self, measurement: Measurement) -> None:
        stacked = torch.cat([self._samples[block] for block in sorted(self._samples)], dim=1)
        shrinkage = self._measure_clipping()
        self.traffic.time_on([stacked])
        numbers = []
        if self._uses_loss:
            numbers.append(stacked.new_zeros(()) if self.loss is None else self.loss)
        if measurement.reports_jumps:
            numbers.append(self.anchor.has_jumped.sum())
        copies = [accelerator.HostCopy(number.to(stacked).view(1)) for number in numbers]
        # This copy comes last, because its arrival tells that the others have arrived too.
        samples = accelerator.HostCopy(stacked)
        sampler = statistics.sampler(measurement.lengths)
        self.traffic.bytes += 2 * (self.size - 1) * sampler.length * stacked.element_size() // self.size
        self.traffic.messages += (self.size - 1).bit_length()

        def contribution() -> np.ndarray:
            g, x, updated = samples.values().numpy()
            values = sampler.contribution(g, x, updated, shrinkage())
            return np.concatenate([values, *(number.values().numpy() for number in copies)])

        self._pending.append((measurement, self.means.start(contribution, samples.has_arrived)))
        self._samples = {}
        self._measurement = None
        self._started += 1
        step = self.state.step
        limit = min(MAX_GAP, 1 + step // STEPS_PER_GAP)
        self.state.due = step + 1 + int(hash64(np.array([step], np.uint64))[0]) % limit

    def _measure_clipping(self) -> Callable[[], float]:
        """Return a function that gives the factor by which this step's gradients were clipped; only scripts clip."""
        return lambda: 1.0

    def _count_step(self) -> None:
        state = self.state
        state.counted_steps += 1
        state.gain_sum += self.gain
        state.excess_sum += state.excess
        if self.controller:
            size = self.controller.group_size if self.controller.averages else 1
            state.group_steps[size] = state.group_steps.get(size, 0) + 1
            state.delayed_steps += self.controller.delays
            state.bits_sum += self.controller.bits or 0
            self.controller.count_step()

    def _use(self, measurement: Measurement, estimates: statistics.Estimates) -> None:
        state = self.state
        steps = max(1, measurement.step - state.last_used)
        state.last_used = measurement.step
        state.excess = estimates.excess
        self.clipping.update(estimates.shrinkage, measurement.lengths @ estimates.gradients, steps, self.size)
        if measurement.epsilons:
            by_update = np.array(measurement.by_update)
            squares = np.where(by_update[:, None], estimates.updates, estimates.gradients)
            epsilons = np.where(by_update, 0.0, measurement.epsilons).tolist()
            self.gains.update(measurement.positions, squares, epsilons, steps, self.size)
        if self.controller:
            self.controller.observe(
                measurement.level, estimates.excess, estimates.decrease, steps, measurement.run, estimates.loss
            )

    def summary(self) -> dict[str, Any]:
        """Return the means over the steps since the last call, as entries of a record."""
        state = self.state
        steps = state.counted_steps
        entries: dict[str, Any] = {"gain": state.gain_sum / steps} if steps else {}
        if state.group_steps:
            entries["group_size"] = sum(size * count for size, count in state.group_steps.items()) / steps
            entries["group_steps"] = {str(size): count for size, count in sorted(state.group_steps.items())}
            entries["excess_loss"] = state.excess_sum / steps
        if state.bits_sum:
            entries["bits"] = state.bits_sum / steps
        if self.may_delay and steps:
            entries["delayed_part"] = state.delayed_steps / steps
        state.counted_steps = 0
        state.gain_sum = state.excess_sum = 0.0
        state.group_steps = {}
        state.delayed_steps = state.bits_sum = 0
        return entries

    def resize(self, size: int, means: BackgroundMeans, cycle: GroupCycle | None) -> None:
        """Go on with another number of replicas, which can form these groups; measurements begin anew."""
        for controller in (self._preferred, self._alternative):
            if controller and cycle:
                controller.sizes = cycle.sizes
                controller.nodes = cycle.nodes if controller.rounds else ()
        self.anchor.reset()
        self.size = size
        self.means = means
        self._updates = {}
        self._second_moments = SecondMoments(size)
        self._pending.clear()
        self._started = 0

    def initial_state(self) -> dict[str, Any]:
        """Return the state before the first step."""
        empty: dict[str, Any] = {"clipping": {}, "controller": None, "pending": [], "partial": None}
        return {"size": self.size, "loop": asdict(FeedbackState()), "gains": asdict(Gains()), **empty}

    def state_dict(self) -> dict[str, Any]:
        """Return the state. Sums that are under way are saved as this process's part, so that nobody has to wait."""
        pending = [] if self.is_asynchronous else self._pending
        measurement = self._measurement and self._measurement._asdict()
        return {
            "size": self.size,
            "loop": asdict(self.state),
            "gains": asdict(self.gains),
            "clipping": asdict(self.clipping),
            "controller": self.controller.state_dict() if self.controller else None,
            "pending": [
                {**taken._asdict(), "values": torch.tensor(mean.contribution(), device="cpu")}
                for taken, mean in pending
            ],
            "squares": self._second_moments.state_dict(),
            "anchor": self.anchor.state_dict(),
            "partial": {"number": self._started, "measurement": measurement, "samples": dict(self._samples)},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken; unless they are asynchronous, all ranks call it in the same step."""
        self.state = FeedbackState(**copy.deepcopy(state["loop"]))
        # The gain grows with the number of replicas, and a new running mean is right from its first measurement.
        has_same_size = state["size"] == self.size
        self.gains = Gains(**copy.deepcopy(state["gains"])) if has_same_size else Gains()
        self.clipping = Clipping(**state["clipping"]) if has_same_size else Clipping()
        if self._preferred:
            continues = self._preferred.continues(state["controller"])
            self.controller = self._preferred if continues else self._alternative or self._preferred
            self.controller.load_state_dict(state["controller"])
        if partial := state["partial"]:
            self._started = partial["number"]
            self._measurement = partial["measurement"] and Measurement(**partial["measurement"])
            self._samples = dict(partial.get("samples", {}))
        if self.is_asynchronous:
            return
        self._updates = {}
        self._second_moments.load_state_dict(state.get("squares") if has_same_size else None)
        self.anchor.load_state_dict(state.get("anchor") if has_same_size and self.bits else None)
        self._pending.clear()
        for saved in state["pending"] if has_same_size else ():
            measurement = Measurement(**{name: value for name, value in saved.items() if name != "values"})
            self._pending.append((measurement, self.means.start(saved["values"].cpu().numpy().copy)))
