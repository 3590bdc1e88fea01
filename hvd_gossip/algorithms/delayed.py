"""Delay-by-one: the average of the newest models meets a gradient taken at the models one step older.

`X(t+1) = W X(t) + u(W X(t), g(X(t-1)))`,  X(-1) = X(0)

The staleness is exactly one, so average and gradient can be computed at the same time, which `overlap` does. The
abstract of the paper does not say what W is; our readings are the global average 11ᵀ/n and the neighborhood's. The
model that a user sees is X(t-1). Assumes W doubly stochastic. Keeps one copy of the model between steps. Sends, for
each step and rank, the model once to each out-neighbor, or `2 (n - 1)/n` of it.
Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020), arXiv:2002.01119;
the equation is our reading.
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
    """The state of delay-by-one.

    Attributes:
        newest: X(t), while x holds X(t-1).
    """

    newest: list[Tensor]


class Delayed(Algorithm):
    """D-PSGD with gradients one step old.

    Args:
        average: "neighbors" (of the graph) or "global".

    Raises:
        ValueError: another average.
    """

    name = "delayed"
    capabilities = Capabilities(overlaps_backward=True, mixes_parameters=True, mixes_copy=True, shares_state=True)

    def __init__(self, average: str = "neighbors") -> None:
        spec_string.check_choice("average", average, AVERAGES)
        self.average = average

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
