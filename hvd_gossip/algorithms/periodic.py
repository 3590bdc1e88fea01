"""Algorithms that average with neighbors or with all replicas once every h steps.

`periodic_gossip` takes the step of the base algorithm if h divides t + 1, and `x <- x + u(x, g)` otherwise.

Periodic global averaging computes `x <- 11^T/n (x + u(x, g))` if h divides t + 1, and takes the step of the base
algorithm otherwise. With `solo` as the base, this is local SGD, and with D-PSGD it is Gossip-PGA.

Requirements and memory: as for the base algorithm. Communication per rank: `periodic_gossip` sends 1/h as much as the
base algorithm, and each global average sends `2 (n - 1)/n` times the model size.

Sources: Stich, Local SGD Converges Fast and Communicates Little (2018), arXiv:1805.09767; Chen et al., Accelerating
Gossip SGD with Periodic Global Averaging (2021), arXiv:2105.09080.
"""

from __future__ import annotations

import dataclasses

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State, Wrapper
from hvd_gossip.algorithms.solo import Solo
from hvd_gossip.mixing.base import Buffers, Mixer, mix_last
from hvd_gossip.utils.option_checks import check_integer

__all__ = ["PeriodicGlobalAverage", "PeriodicGossip"]


class Periodic(Wrapper):
    """The base class of the periodic wrappers.

    Args:
        period: the period h in steps, at least 1.
        base: the algorithm to wrap. It must allow plain local updates in place of its steps.

    Raises:
        ValueError: `period` is less than 1, or `base` cannot be wrapped.
    """

    def __init__(self, period: int, base: Algorithm) -> None:
        super().__init__(base)
        self.period = check_integer("period", period, algorithm=self.name)
        if not base.capabilities.allows_local_steps:
            raise ValueError(
                f"algorithm {self.name!r} cannot wrap {base.name!r}, which carries state from each step to the next. "
                "Use dpsgd, dsgd_ac, choco, solo, or a wrapper around one of them as the base."
            )
        self.capabilities = dataclasses.replace(base.capabilities, overlaps_backward=False)

    def averaged_steps(self, step_count: int, state: State) -> int:
        return step_count // self.period * self.period

    def ends_period(self, step_index: int) -> bool:
        """Return whether the period ends with this step."""
        return (step_index + 1) % self.period == 0


class PeriodicGossip(Periodic):
    """Run the base algorithm once every h steps, with local updates in between."""

    name = "periodic_gossip"

    def __init__(self, period: int, base: Algorithm) -> None:
        super().__init__(period, base)
        if self.period > 1:
            self.capabilities = dataclasses.replace(self.capabilities, averages_every_step=False)

    def round_of(self, step_index: int) -> int:
        return self.base.round_of(step_index // self.period)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        if self.ends_period(local.step_index):
            rounds = local.step_index // self.period
            local = dataclasses.replace(local, step_index=rounds, period=local.period * self.period)
            return self.base.step(x, local, mixer, state)
        local.update()
        return state


class PeriodicGlobalAverage(Periodic):
    """Run the base algorithm, but average over all replicas instead once every h steps."""

    name = "periodic_global_average"

    def __init__(self, period: int, base: Algorithm) -> None:
        super().__init__(period, base)
        if isinstance(base, Solo):
            # The only average of local SGD is the one that ends a step.
            self.capabilities = dataclasses.replace(self.capabilities, overlaps_forward=True)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        if not self.ends_period(local.step_index):
            return self.base.step(x, local, mixer, state)
        local.update()
        mix_last(mixer, x, is_global=True)
        return state
