"""AD-PSGD: each learner trains at its own speed, and pairs of learners average their models asynchronously.

`x_i <- x_i + u(x_i, g_i(x_i(t - tau)))` whenever learner i finishes a gradient

`x_i, x_j <- (x_i + x_j)/2` at any time, for a pair of learners

The gradient is stale: it is computed from the model at the start of the step, but the update is applied to the current
model, which exchanges may have changed since then. Averaging preserves the sum of all models.

Memory: two copies of the model. Communication per rank and step: on average, half of the model size to a partner and
half back, because a pair of equally fast learners averages once per step.

Source: Lian et al., Asynchronous Decentralized Parallel Stochastic Gradient Descent (2018), arXiv:1710.06952; random
partners in each round: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020),
arXiv:2002.01119.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.requirements import Pairing
from hvd_gossip.asynchronous.momentum import Momentum
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.schedules import PROBED_ROUNDS
from hvd_gossip.mixing.base import Buffers, Mixer, require_asynchronous
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_integer, check_number

__all__ = ["ADPSGD", "decayed_for"]

PARTNERS = ("graph", "free")
CLOCKS = ("own", "global")


class ADPSGD(Algorithm):
    """Asynchronous decentralized SGD.

    Args:
        partner: how to choose a partner. "graph" uses the neighbor in the current round, or a random neighbor if there
            are several. "free" prefers neighbors that are not busy with another exchange.
        rate: the exchange frequency, as the average number of exchanges per step of a learner. A learner that computes
            faster than it can exchange does not wait.
        weight: the fraction of their difference by which two learners move toward each other. 0.5 gives the mean.
        momentum: which step count drives the decay of the optimizer's momentum. "own" uses the learner's own steps.
            "global" uses the mean over all learners, so that a straggler's momentum decays as fast as the others'.
        staleness: how many steps a learner may run ahead of the slowest active learner before it waits. None means no
            limit.

    Raises:
        ValueError: an option is out of range.
    """

    name = "adpsgd"
    asynchronous = True

    def __init__(
        self,
        partner: str = "graph",
        rate: float = 1.0,
        weight: float = 0.5,
        momentum: str = "own",
        staleness: int | None = None,
    ) -> None:
        spec_string.check_choice("partner", partner, PARTNERS)
        spec_string.check_choice("momentum", momentum, CLOCKS)
        check_number("rate", rate, lambda r: 0 < r <= 1000, "a number above 0 and at most 1000", algorithm=self.name)
        check_number("weight", weight, lambda w: 0 < w <= 0.5, "a number above 0 and at most 0.5", algorithm=self.name)
        if staleness is not None:
            check_integer("staleness", staleness, algorithm=self.name)
        self.partner, self.rate, self.weight, self.staleness = partner, float(rate), float(weight), staleness
        self.has_global_momentum = momentum == "global"

    def prepare(self, schedule: Schedule) -> Schedule:
        rounds = min(schedule.period or PROBED_ROUNDS, PROBED_ROUNDS)
        if schedule.n > 1 and not any(schedule(t).degree for t in range(rounds)):
            raise ValueError(
                f"algorithm {self.name!r} averages pairs of neighbors, but graph {schedule.name!r} has no edges."
            )
        return schedule

    def pairing(self, schedule: Schedule) -> Pairing:
        return Pairing(self.rate, self.weight, self.partner == "free", self.staleness, self.mixing_momentum(schedule))

    def mixing_momentum(self, schedule: Schedule) -> Momentum | None:
        """Return the constants of a momentum between learners, or None for none."""
        return None

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        with require_asynchronous(mixer).newest(x):
            local.update()
        return state


@contextmanager
def decayed_for(optimizer: torch.optim.Optimizer, steps: float) -> Iterator[None]:
    """Let the optimizer's momenta decay inside as over so many steps: `m <- b^steps m + …` in place of `b m + …`.

    Example:
        >>> sgd = torch.optim.SGD([torch.ones(1)], lr=0.1, momentum=0.9)
        >>> with decayed_for(sgd, 2.0):
        ...     round(sgd.param_groups[0]["momentum"], 4)
        0.81
    """
    saved: list[dict[str, Any]] = [
        {name: group[name] for name in ("momentum", "betas") if name in group} for group in optimizer.param_groups
    ]
    for group, values in zip(optimizer.param_groups, saved, strict=True):
        for name, value in values.items():
            group[name] = tuple(b**steps for b in value) if isinstance(value, tuple) else value**steps
    try:
        yield
    finally:
        for group, values in zip(optimizer.param_groups, saved, strict=True):
            group.update(values)
