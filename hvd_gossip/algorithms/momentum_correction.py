"""Gossip's momentum correction on any graph: `m <- m + share (x_before - x)/lr` after each average.

Without it, a replica's momentum keeps pushing it back to where the average has just taken it from. Too large a share
lets the replicas oscillate apart, and the limit depends on the graph: it is about 1 on a ring, 1/2 on a torus, and
nearly 0 on a directed ring. So the share is found by two short trials on random numbers, which all ranks compute alike
without a message.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from functools import partial

import numpy as np
import torch

from hvd_gossip.algorithms.drift import TRIED_ROUNDS, Mix, find_drift, mixing_functions, tried_rounds
from hvd_gossip.algorithms.feedback.local_update import LocalUpdate, correction_factors
from hvd_gossip.algorithms.feedback.loop import Feedback
from hvd_gossip.algorithms.feedback.trained import Block, Outlines, trained_parameters
from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.graphs.seeds import generator

__all__ = ["MomentumCorrection", "share_on"]

TRIED_SHARES = np.arange(1, 26) / 20
LARGE_MOMENTUM = 0.99
"""The limit falls slightly as the momentum rises. Assuming a large one leaves schedulers free to change it."""
USUAL_MOMENTUM = 0.9
SAFE_PART = 0.8
"""The part of the largest stable share that may be used. With the largest tried share, this gives 1."""
MIN_SPREAD = 1e-12
"""A smaller spread consists of rounding errors."""


def share_on(rounds: Sequence[Topology]) -> float:
    """Return the share that keeps replicas closest under gradient noise, up to 0.8 of the largest stable one, and 1.

    Example:
        >>> from hvd_gossip.graphs import complete, ring, torus
        >>> [round(share_on([graph(36)]), 2) for graph in (complete, ring, torus)]
        [1.0, 0.8, 0.4]
    """
    drifts = find_drift(rounds, partial(trial_step, TRIED_SHARES, LARGE_MOMENTUM), len(TRIED_SHARES))
    shares = SAFE_PART * TRIED_SHARES[~np.logical_or.accumulate(drifts)]
    if not len(shares):
        return 0.0
    spreads = np.maximum(spreads_under_noise(rounds, shares), MIN_SPREAD)
    return float(shares[spreads == spreads.min()].max())


def trial_step(
    shares: np.ndarray, momentum: float, mix: Mix, x: np.ndarray, m: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Return the parameters and momenta after a step without a gradient, with one column for each share."""
    m = momentum * m
    before = x - m
    x = mix(before)
    return x, m + shares * (before - x)


def spreads_under_noise(rounds: Sequence[Topology], shares: np.ndarray) -> np.ndarray:
    """Return for each share the variance between replicas whose gradients are pure noise, summed over a trial."""
    noise = generator("gradient noise", 0)
    x = np.zeros((rounds[0].n, len(shares)))
    m = np.zeros_like(x)
    spreads = np.zeros(len(shares))
    for mix in mixing_functions(rounds):
        x, m = trial_step(shares, USUAL_MOMENTUM, mix, x, m + noise.standard_normal((len(x), 1)))
        spreads += x.var(axis=0)
    return spreads


class MomentumCorrection:
    """Corrects the momenta of the replicas in one process. Nothing in it has to be saved.

    Attributes:
        share: that of the current round.
        is_immediate: whether nothing can move a tensor between `prepare` and `apply` in this step.
    """

    def __init__(self) -> None:
        self.share = 0.0
        self.is_immediate = False
        self._outlines: dict[int, Outlines] = defaultdict(dict)
        self._trial: tuple[Schedule, int, int] | None = None
        self._shares: dict[tuple[int, ...], float] = {}
        self._updates: dict[int, LocalUpdate] = {}

    def reset(self) -> None:
        """Forget the optimizers and the current graph, since a loaded state or a failure may have changed them."""
        self._trial = None
        self._updates = {}

    def set_round(self, schedule: Schedule, round: int, epoch: int) -> None:
        """Choose the share of a round. It is found again whenever the graphs may have changed, as those of Ada do."""
        repeats = schedule.period is not None and schedule.period <= TRIED_ROUNDS
        first = 0 if repeats or getattr(schedule, "random", False) else round - round % TRIED_ROUNDS
        if self._trial == (schedule, first, epoch):
            return
        self._trial = (schedule, first, epoch)
        rounds = tried_rounds(schedule, first, epoch)
        key = tuple(topology.short_fingerprint for topology in rounds)
        if key not in self._shares:
            self._shares = {key: share_on(rounds)}
        self.share = self._shares[key]

    def prepare(
        self, blocks: Iterable[Block], share: float, peak_rates: list[float], feedback: Feedback | None = None
    ) -> None:
        """Between the update and the average, remember the parameters.

        Args:
            blocks: the optimizers, which have taken their steps.
            share: the part of the average to feed back.
            peak_rates: the highest learning rate of each parameter group so far, which is updated in place.
            feedback: the loop that has applied the gain, or None.
        """
        for index, block in enumerate(blocks):
            if feedback:
                trained, stepping = feedback.updated[index]
                gains = feedback.gains.values
                self._updates[index] = feedback.update_of(index)
            else:
                trained = trained_parameters(block, outlines=self._outlines[index])
                stepping = trained.has_gradients()
                gains = [1.0] * sum(len(group["params"]) for group in block.optimizer.param_groups)
                if index not in self._updates:
                    self._updates[index] = LocalUpdate()
                self._updates[index].count_step(trained, stepping)
            factors = correction_factors(block.optimizer, share, peak_rates)
            self._updates[index].prepare_correction(trained, stepping, gains, factors)

    @torch.no_grad()
    def apply(self, arrived: Collection[int] | None = None) -> None:
        """Feed the average back into the momentum: of the parameters with these ids, or of all that are left."""
        for update in self._updates.values():
            update.correct_momentum(arrived, may_have_moved=not self.is_immediate)
