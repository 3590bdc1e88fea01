"""D²: decentralized SGD whose error does not grow with the heterogeneity of non-IID data.

`x(t+1) = W (2 x(t) - x(t-1) + u(t) - u(t-1))`,  `x(1) = W (x(0) + u(0))`

With the locally updated model `h(t) = x(t) + u(t)` and h(-1) = x(0), this is `x(t+1) = W (h(t) + x(t) - h(t-1))`. For
plain SGD, `u = -lr g`. Requires a symmetric, static W whose smallest eigenvalue is above -1/3. With `weights=lazy`,
that eigenvalue is at least 0.

Memory: one copy of the model. Communication per rank and step: the model to each neighbor.

Source: Tang, Lian, Yan, Zhang and Liu, D²: Decentralized Training over Decentralized Data (2018), arXiv:1803.07068.
"""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, assign, copies
from hvd_gossip.algorithms.requirements import Capabilities, Requirements
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.analysis.spectral import smallest_eigenvalue
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.mixing.writes import Write

__all__ = ["D2"]

MIN_EIGENVALUE = -1 / 3
"""The eigenvalues of W have to be above this."""


class State(NamedTuple):
    """The state of D².

    Attributes:
        updated: h(t-1), the model after the last local update.
    """

    updated: list[Tensor]


class D2(Algorithm):
    """D-PSGD with a correction for the disagreement in the previous step."""

    name = "d2"
    requirements = Requirements(symmetric=True, doubly_stochastic=True, static=True)
    capabilities = Capabilities(mixes_parameters=True)

    def prepare(self, schedule: Schedule) -> Schedule:
        """Return the schedule once its smallest eigenvalue is known to be above -1/3."""
        schedule = super().prepare(schedule)
        if schedule.n > 1 and (smallest := smallest_eigenvalue(schedule(0))) <= MIN_EIGENVALUE + 1e-9:
            raise ValueError(
                f"algorithm {self.name!r} requires the smallest eigenvalue of W to be above -1/3, but it is "
                f"{smallest:.4f} for graph {schedule.name!r}. Add weights=lazy to the graph, or use exact_diffusion."
            )
        return schedule

    def init(self, x: Buffers) -> State:
        return State(copies(x))

    def keeps_parameters(self, state: State) -> bool:
        return True

    def follow(self, write: Write, state: State) -> None:
        # The corrections x - h sum to zero over all replicas; else the mean would move by their sum in every step.
        write.shift(state.updated)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        if local.is_replaced():
            assign(state.updated, x)
        corrections = [subtract(b, last) for b, last in zip(x, state.updated, strict=True)]
        local.update()
        assign(state.updated, x)
        for b, correction in zip(x, corrections, strict=True):
            b.add_(correction)
        mixer.mix(x)
        return state
