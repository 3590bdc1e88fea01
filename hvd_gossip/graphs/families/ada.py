"""Ada: a ring lattice that starts dense and becomes sparser during training.

`ada` lets k fall with the epoch, whatever happens. `ada_feedback` chooses k before each epoch from what was measured at
the end of the previous one: more neighbors if the replicas have drifted apart, and fewer if they are close.

Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213. The formula of
k, and that k counts the neighbors on both sides, are our reading.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple

from hvd_gossip.graphs.families.static import complete, ring_lattice
from hvd_gossip.graphs.fitted_ada import DENSE_START, dense_start
from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.schedules import CLOCKS, FunctionSchedule
from hvd_gossip.graphs.topologies.base import Topology, check_replicas
from hvd_gossip.metrics.dispersion import MEASURES
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_flag, check_integer, check_number

__all__ = ["AdaFeedback", "AdaSchedule", "ada", "ada_feedback"]

QUANTITIES = ("consensus_distance", *MEASURES)
"""What can be measured: the consensus distance, or the mean over all tensors of a dispersion of their norms."""


class AdaSchedule(FunctionSchedule):
    """The schedule that `ada` returns.

    Attributes:
        is_constant: whether it has a single graph, however long the run is.
    """

    is_constant: bool
    is_stepwise = True


@register
def ada(
    n: int,
    k0: int | str | None = None,
    gamma: float | None = None,
    k_min: int = 2,
    by: str = "epoch",
    over: int | None = None,
    reverse: bool = False,
) -> FunctionSchedule:
    r"""Return the Ada schedule: a ring lattice whose number of neighbors k decreases with the epoch or round.

    `k(e) = max(k0 - int(gamma e), k_min)`. Odd values are rounded down to even ones, and n - 1 or more means the
    complete graph. In your own training loop, pass "ada:k0=dense,over=EPOCHS" as the graph, and call
    `optimizer.set_epoch(epoch)` before each epoch.

    Args:
        n: the number of replicas, at least 1.
        k0: the initial number of neighbors, counting both sides, or "dense" for min(n - 1, 112) (default: n/9 but at
            least k_min, which gives 112 for 1008 replicas).
        gamma: the number of neighbors that are removed per epoch or round (default: k_min is reached after 100).
        k_min: the final number of neighbors, at least 2.
        by: whether k decreases with the "epoch" or the "round".
        over: an alternative to gamma. k reaches k_min in the last of this many epochs or rounds, and the default k0 is
            at least 2 log2(n). Given "ada" without options, `train`, `simulate`, `GossipStrategy` and `GossipTrainer`
            set it to the length of the run, and k0 to "dense".
        reverse: whether to use the graphs in reverse order, ending with the densest. Requires `over`.

    Raises:
        ValueError: k0 is less than k_min, k_min is less than 2, gamma is negative or combined with `over`, `reverse` is
            set without `over`, or `by` is invalid.

    Example:
        >>> schedule = ada(96, k0=10, gamma=0.02)
        >>> [schedule(round=0, epoch=epoch).degree for epoch in (0, 49, 50, 100, 400, 1000)]
        [10, 10, 8, 8, 2, 2]
        >>> [ada(24, over=5)(round=0, epoch=epoch).degree for epoch in range(5)]
        [10, 8, 6, 4, 2]
        >>> [ada(24, k0="dense", over=5)(round=0, epoch=epoch).degree for epoch in range(5)]
        [23, 18, 12, 8, 2]
        >>> [ada(24, over=5, reverse=True)(round=0, epoch=epoch).degree for epoch in range(6)]
        [2, 4, 6, 8, 10, 10]

    Source: Xie et al. (2025), arXiv:2509.12213. The schedule is our interpretation of the paper.
    """
    name = spec_string.label(
        "ada",
        k0=k0,
        gamma=gamma,
        k_min=None if k_min == 2 else k_min,
        by=None if by == "epoch" else by,
        over=over,
        reverse=None if reverse is False else reverse,
    )
    n, k_min = check_replicas(name, n), check_integer("k_min", k_min, 2, graph=name)
    spec_string.check_choice("clock", by, CLOCKS)
    reverse = check_flag("reverse", reverse, graph=name)
    start = _first_neighbors(name, n, k0, k_min, has_length=over is not None)
    rate = (start - k_min) / 100 if gamma is None else gamma
    if over is not None:
        if gamma is not None:
            raise ValueError(f"graph {name!r}: `gamma` cannot be combined with `over`. Remove one of them.")
        # Rounded up, or the last step down could be missed.
        rate = (start - k_min) / (check_integer("over", over, 2, graph=name) - 1) * (1 + 1e-12)
    elif reverse:
        raise ValueError(
            f"graph {name!r}: `reverse` requires `over`. Set it to the length of the run, such as over=20."
        )
    if start < k_min:
        raise ValueError(f"graph {name!r}: k0 must be at least k_min = {k_min}, but got {start}.")
    rate = check_number("gamma", rate, lambda rate: 0 <= rate < float("inf"), "a number of at least 0", graph=name)

    lattice = _lattices(n)

    def graph(round: int, epoch: int) -> Topology:
        time = epoch if by == "epoch" else round
        if reverse and over:
            time = max(0, over - 1 - time)
        return lattice(round_to_lattice(n, max(start - int(rate * time), k_min)))

    schedule = AdaSchedule(name, n, graph, degree=round_to_lattice(n, start), by=by)
    schedule.is_constant = rate == 0 or schedule.degree == round_to_lattice(n, k_min)
    return schedule


def _first_neighbors(name: str, n: int, k0: int | str | None, k_min: int, has_length: bool) -> int:
    """Return the number that the option k0 of `ada` stands for."""
    if k0 == DENSE_START:
        return max(dense_start(n), k_min)
    if isinstance(k0, str):
        raise ValueError(f"graph {name!r}: k0 must be an integer or {DENSE_START!r}, but got {k0!r}.")
    if k0 is not None:
        return check_integer("k0", k0, graph=name)
    # The paper's n/9 is a ring up to 35 replicas.
    logarithmic = min(n - 1, 2 * (n - 1).bit_length()) if has_length else 0
    return max(n // 9, logarithmic, k_min)


def round_to_lattice(n: int, k: int) -> int:
    """Return the degree of the lattice for about k neighbors: the next lower even number, or n - 1 if k reaches it."""
    k -= k % 2 if k < n - 1 else 0
    return min(k, n - 1)


def _lattices(n: int) -> Callable[[int], Topology]:
    """Return the function from a degree to its lattice, which stays the same object from round to round."""
    return lru_cache(maxsize=8)(lambda k: complete(n) if k >= n - 1 else ring_lattice(n, k))


class Decision(NamedTuple):
    """The number of neighbors from some epoch on.

    Attributes:
        epoch: the first epoch that the decision is for.
        k: the number of neighbors before rounding to that of a lattice.
        measured: the value that the decision follows from; NaN for the first one.
        reason: the reason in words.
    """

    epoch: int
    k: int
    measured: float
    reason: str

    def __str__(self) -> str:
        return self.reason


class AdaFeedback:
    """A schedule of ring lattices whose number of neighbors is chosen by `decide`. Create it with `ada_feedback`.

    Args:
        name: the spec string of the schedule.
        n: the number of replicas.
        measure: the quantity that is measured, one of `QUANTITIES`.
        target: the target value of the measured quantity.
        hysteresis: the relative tolerance around the target within which k does not change.
        bounds: the initial, minimum and maximum values of k.

    Attributes:
        decisions: all decisions so far, starting with the decision for epoch 0.
        degree: the maximum number of neighbors.
        validated: whether `hvd_gossip.graphs.schedules` has checked the schedule.
    """

    period: int | None = None
    random = False
    by = "epoch"
    is_stepwise = True

    def __init__(
        self, name: str, n: int, measure: str, target: float, hysteresis: float, bounds: tuple[int, int, int]
    ) -> None:
        self.name, self.n, self.measure = name, n, measure
        self._target, self._hysteresis = target, hysteresis
        start, self._k_min, self._k_max = bounds
        self.degree = min(self._k_max, n - 1)
        self.validated = False
        self.decisions = [Decision(0, start, math.nan, "the start")]
        self._lattice = _lattices(n)

    @property
    def is_constant(self) -> bool:
        """Whether the bounds leave only a single graph."""
        return round_to_lattice(self.n, self._k_min) == round_to_lattice(self.n, self._k_max)

    def neighbors(self, epoch: int) -> int:
        """Return the number of neighbors in an epoch, according to the latest decision that applies to it."""
        decided = [decision.k for decision in self.decisions if decision.epoch <= epoch]
        return round_to_lattice(self.n, decided[-1])

    def __call__(self, round: int, epoch: int = 0) -> Topology:
        check_integer("epoch", epoch, minimum=0, graph=self.name)
        return self._lattice(self.neighbors(epoch))

    def decide(self, epoch: int, measured: float) -> Decision:
        """Choose the number of neighbors for the given epoch and later epochs.

        All ranks must pass the same value, so that they make the same decision.

        Args:
            epoch: the epoch that is about to start. It must be later than the epoch of the previous decision.
            measured: the value of `measure` at the end of the previous epoch. NaN and infinity count as too large.

        Returns:
            The new decision, which is also appended to `decisions`.

        Raises:
            ValueError: a decision has already been made for this epoch or a later one.
        """
        last = self.decisions[-1]
        if epoch <= last.epoch:
            raise ValueError(
                f"graph {self.name!r}: k has already been decided up to epoch {last.epoch}, but got epoch {epoch}."
            )
        k, reason = self._choose(last.k, measured)
        self.decisions.append(Decision(epoch, k, measured, reason))
        return self.decisions[-1]

    def _choose(self, k: int, measured: float) -> tuple[int, str]:
        high, low = self._target * (1 + self._hysteresis), self._target / (1 + self._hysteresis)
        if not measured <= high:  # true for NaN, unlike measured > high
            return min(2 * k, self._k_max), f"{self.measure} {measured:.3g} is above {high:.3g}"
        if measured < low:
            return max(k // 2, self._k_min), f"{self.measure} {measured:.3g} is below {low:.3g}"
        return k, f"{self.measure} {measured:.3g} is between {low:.3g} and {high:.3g}"

    def state_dict(self) -> list[list[object]]:
        """Return the decisions, for a checkpoint."""
        return [list(decision) for decision in self.decisions]

    def load_state_dict(self, state: Sequence[Sequence[object]]) -> None:
        """Restore the decisions that `state_dict` returned. A k beyond this schedule's bounds is clamped to them."""
        decisions = [Decision(*decision) for decision in state]  # type: ignore[arg-type]
        # The list is shared with the results of `resized`.
        self.decisions[:] = [old._replace(k=min(max(old.k, self._k_min), self._k_max)) for old in decisions]

    def resized(self, n: int) -> AdaFeedback:
        """Return the schedule of the n replicas that are left after a failure. Both schedules share their decisions.

        :meta private:
        """
        smaller = copy.copy(self)
        smaller.n = n
        smaller.degree = min(self._k_max, n - 1)
        smaller._lattice = _lattices(n)
        return smaller


@register
def ada_feedback(
    n: int,
    target: float,
    measure: str = "gini",
    hysteresis: float = 0.5,
    k0: int | None = None,
    k_min: int = 2,
    k_max: int | None = None,
) -> AdaFeedback:
    r"""Return a schedule of ring lattices of k neighbors, where k is chosen before each epoch from a measurement.

    `k <- min(2k, k_max)` if the measured value is above `target (1 + hysteresis)`, and `k <- max(k/2, k_min)` if it is
    below `target/(1 + hysteresis)`. Odd values are rounded down to even ones, and n - 1 or more means the complete
    graph.

    Args:
        n: the number of replicas, at least 1.
        target: the target value of the measured quantity.
        measure: "consensus_distance", or a measure of how much a tensor's norm varies across replicas, averaged over
            all tensors: "gini", "coefficient_of_variation", "index_of_dispersion" or "quartile_coefficient".
        hysteresis: the relative tolerance around the target within which k does not change.
        k0: the initial number of neighbors (default: n/9 as for Ada, clamped to the bounds).
        k_min: the minimum number of neighbors, at least 2.
        k_max: the maximum number of neighbors (default: n - 1).

    Raises:
        ValueError: the measure is unknown, the target is not positive, the hysteresis is negative, or k0 is out of
            range.

    Example:
        >>> schedule = ada_feedback(96, target=0.01)
        >>> schedule.decide(1, 0.05).k, schedule.decide(2, 0.012).k, schedule.decide(3, 0.001).k
        (20, 20, 10)

    Source: this package. The lattice is that of Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning
    (2025), arXiv:2509.12213; a target for the consensus distance is proposed by Kong et al., Consensus Control for
    Decentralized Deep Learning (2021), arXiv:2102.04828.
    """
    name = spec_string.label(
        "ada_feedback",
        target=target,
        measure=None if measure == "gini" else measure,
        hysteresis=None if hysteresis == 0.5 else hysteresis,
        k0=k0,
        k_min=None if k_min == 2 else k_min,
        k_max=k_max,
    )
    n, k_min = check_replicas(name, n), check_integer("k_min", k_min, 2, graph=name)
    largest = max(n - 1, k_min) if k_max is None else check_integer("k_max", k_max, k_min, graph=name)
    spec_string.check_choice("measure", measure, QUANTITIES)
    start = min(max(n // 9, k_min), largest) if k0 is None else check_integer("k0", k0, graph=name)
    if not k_min <= start <= largest:
        raise ValueError(f"graph {name!r}: k0 must be between {k_min} and {largest}, but got {start}.")
    target = check_number("target", target, lambda x: 0 < x < math.inf, "a positive number", graph=name)
    hysteresis = check_number(
        "hysteresis", hysteresis, lambda x: 0 <= x < math.inf, "a number of at least 0", graph=name
    )
    return AdaFeedback(name, n, measure, target, hysteresis, (start, k_min, largest))
