"""Stochastic gradient push: replicas push shares of their models to out-neighbors, and a weight removes the bias.

`z <- P (z + u(x, g))`, `w <- P w`, `x = z/w`, starting from w = 1

P is column-stochastic: replica j keeps the share 1/(e_j + 1) of its value and pushes an equal share to each of its e_j
out-neighbors. This preserves the sum over all replicas, even on directed, irregular or time-varying graphs. Rows need
not sum to 1, and the graph's own weights are ignored. If all degrees are equal, w stays 1 and the algorithm reduces to
D-PSGD.

With `stale=True`, pushed values arrive one step later: `z(t+1) = P_ii h(t) + sum_j P_ij h_j(t-1)` with h = z + u, and
likewise for w. Values in flight count toward the sum. The gradient and the optimizer use the model x, and u is added to
z, as in the paper.

Requires a strongly connected graph.

Memory: w, plus one copy of the model with `stale=True`. Communication per rank and step: the model plus 8 bytes to each
out-neighbor.

Source: Assran, Loizou, Ballas and Rabbat, Stochastic Gradient Push for Distributed Deep Learning (2018),
arXiv:1811.10792.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, copies
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.weights import column_stochastic_schedule
from hvd_gossip.mixing.base import Average, Buffers, Mixer, average_later
from hvd_gossip.mixing.writes import Write
from hvd_gossip.utils.accelerator import to_device
from hvd_gossip.utils.option_checks import check_flag

__all__ = ["PushSum", "State"]


class State(NamedTuple):
    """The state of push-sum.

    Attributes:
        weight: w, one number for each replica, as one more buffer.
        in_flight: what was pushed in the last step, w last; empty without stale pushes.
    """

    weight: Tensor
    in_flight: list[Tensor]


class PushSum(Algorithm):
    """Stochastic gradient push (SGP), which works on the edges of any graph.

    Args:
        stale: whether pushed values arrive one step later.

    Raises:
        ValueError: `stale` is not a bool.
    """

    name = "push_sum"

    def __init__(self, stale: bool = False) -> None:
        self.stale = check_flag("stale", stale, algorithm=self.name)
        self.capabilities = Capabilities(
            allows_compression=False, supports_groups=not self.stale, averages_later=self.stale
        )

    def prepare(self, schedule: Schedule) -> Schedule:
        """Return the schedule with column-stochastic weights on its edges."""
        return column_stochastic_schedule(schedule)

    def init(self, x: Buffers) -> State:
        weight = torch.ones(*x[0].shape[:-1], 1, dtype=torch.float64, device=x[0].device)
        return State(weight, [torch.zeros_like(b) for b in (*x, weight)] if self.stale else [])

    def keeps_parameters(self, state: State) -> bool:
        return self.stale

    def follow(self, write: Write, state: State) -> None:
        *pushed, weight = state.in_flight
        # Only a single replica can be spread over devices, and its weight is one number.
        is_spread = any(buffer.device != weight.device for buffer in pushed)
        write.apply(pushed, scale=weight.item() if is_spread else weight)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        before = copies(x)
        local.update()
        weight = state.weight.clone()
        # x + u becomes z + u: the update is added to z = w x.
        for b, old in zip(x, before, strict=True):
            b.add_(old.mul_((weight - 1).to(b)))
        del before
        state = self._push_stale(x, weight, mixer, state) if self.stale else self._push(x, weight, mixer)
        for b in x:
            b.div_(state.weight.to(b))
        return state

    def _push(self, z: Buffers, weight: Tensor, mixer: Mixer) -> State:
        """Compute `z <- P z` and `w <- P w`."""
        mixer.mix(z)
        mixer.mix([weight])
        return State(weight, [])

    def _push_stale(self, z: Buffers, weight: Tensor, mixer: Mixer, state: State) -> State:
        """Compute `z <- P_ii z + (what was pushed in the last step)`, and w alike."""
        share = mixer.self_weight()
        if not isinstance(share, Tensor):
            share = torch.tensor(share, dtype=torch.float64, device="cpu")
        kept = [b * to_device(share.to(b.dtype), b.device) for b in (*z, weight)]
        pushed = [-own for own in kept]
        average_later(mixer, Average(z), partial(add, pushed[:-1]))
        average_later(mixer, Average([weight]), partial(add, pushed[-1:]))
        for b, own, arriving in zip((*z, weight), kept, state.in_flight, strict=True):
            torch.add(own, arriving, out=b)
        return State(weight, pushed)


def add(x: Buffers, values: Buffers) -> None:
    """Add values to the buffers."""
    for buffer, value in zip(x, values, strict=True):
        buffer.add_(value)
