"""Delay-by-one: each replica computes a fresh gradient while the global average of the models runs in the background.

`X(t+1) = mean X(t) + u(mean X(t), g(X(t)))`

For plain SGD, `u = -lr g`. This is `dpsgd:order=awc` on the complete graph, except that the average starts at the end
of the previous step and needs no `overlap`. The replicas always differ by their last local update. The first step has
no average yet, which makes no difference if the replicas start out equal.

Memory: one copy of the model. Communication per rank and step: `2 (n - 1)/n` times the model size.

Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020), arXiv:2002.01119;
the equation is our interpretation. `hvd_gossip.algorithms.delayed` is another one.
"""

from __future__ import annotations

from hvd_gossip.algorithms.base import LocalOptimizer, assign, copies
from hvd_gossip.algorithms.dasgd import LateGlobalAverage, State
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.mixing.base import Average, Buffers, Mixer, finish_later

__all__ = ["DelayByOne"]


class DelayByOne(LateGlobalAverage):
    """A local update of the mean of all models, with a gradient that was computed while that mean was in progress."""

    name = "delay_by_one"
    capabilities = Capabilities(
        averages_later=True,
        allows_compression=False,
        supports_groups=False,
        shares_state=True,
        has_state_per_parameter=True,
    )
    delays_average = True

    def averaged_steps(self, step_count: int, state: State) -> int:
        return max(0, step_count - 1)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        mean = state.pending_average
        if mean:
            finish_later(mixer)
            assign(x, mean)
        local.update()
        if mean:
            assign(mean, x)
        else:
            mean = copies(x)
        mixer.start(Average(mean, is_global=True), out=mean)
        return State(mean)
