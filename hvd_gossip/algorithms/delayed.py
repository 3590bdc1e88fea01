"""Stale gradients: combine the average of the latest models with a gradient that is one step stale.

`X(t+1) = W X(t) + u(W X(t), g(X(t-1)))`,  X(-1) = X(0)

Because the staleness is exactly one step, `overlap` can compute the average and the gradient at the same time. W is
that of the graph, or the global average 11ᵀ/n. The model visible to the user is X(t-1). Assumes that W is doubly
stochastic. On a quadratic with momentum 0.9, this is stable only below about a fortieth of allreduce's largest learning
rate.

Memory: one copy of the model. Communication per rank and step: the model to each out-neighbor, or `2 (n - 1)/n` times
the model size for the global average.

Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020), arXiv:2002.01119;
the equation is one interpretation of its delay-by-one. `hvd_gossip.algorithms.delay_by_one` is the one that we prefer.
"""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, assign, copies
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.mixing.base import Average, Buffers, Mixer
from hvd_gossip.mixing.writes import Write
from hvd_gossip.utils import spec_string

__all__ = ["Delayed"]

AVERAGES = ("global", "neighbors")


class State(NamedTuple):
    """The state of D-PSGD with stale gradients.

    Attributes:
        newest: X(t), while x holds X(t-1).
    """

    newest: list[Tensor]


class Delayed(Algorithm):
    """D-PSGD with gradients that are one step stale.

    Args:
        average: "neighbors" to average on the graph, or "global" to average over all replicas.

    Raises:
        ValueError: `average` is neither "neighbors" nor "global".
    """

    name = "delayed"
    capabilities = Capabilities(overlaps_backward=True, mixes_parameters=True, shares_state=True)
    mixes_copy = True

    def __init__(self, average: str = "neighbors") -> None:
        spec_string.check_choice("average", average, AVERAGES)
        self.average = average
        self.averages_globally = average == "global"

    def init(self, x: Buffers) -> State:
        return State(copies(x))

    def first_averages(self, x: Buffers, state: State) -> list[Average]:
        return [Average(x, is_global=self.average == "global")]

    def keeps_parameters(self, state: State) -> bool:
        return True

    def follow(self, write: Write, state: State) -> None:
        write.apply(state.newest)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        previous = local.keep_result(state.newest)
        if self.average == "global":
            mixer.allreduce_mean(state.newest)
        else:
            mixer.mix(state.newest)
        assign(x, state.newest)
        local.update()
        assign(state.newest, x)
        assign(x, previous)
        return state
