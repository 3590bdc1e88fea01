"""D-PSGD as `fit_to_link` runs it: averages travel behind the computation, and arrive when they are done.

`x <- x + (W s - s)`, where s is a part of x as it was some steps ago;  `x <- x + u(x, g)`

The mixer chooses the part and the delay. Where the link carries the whole model in each step, this is adapt with
combine. Needs W symmetric, so that what one replica gains another one loses, and the mean moves with the updates only.
Sources: Wang, Liang and Joshi, Overlap Local-SGD (2020), arXiv:2002.09539, for averages that arrive late; Douillard et
al., Streaming DiLoCo (2025), arXiv:2501.18512, for parts in turn.
"""

from __future__ import annotations

from typing import Protocol, cast

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.requirements import Capabilities, Requirements
from hvd_gossip.mixing.base import Average, Buffers, Mixer

__all__ = ["Streaming"]


class Stream(Protocol):
    """A mixer whose averages are partial, and start once in a period that it chooses."""

    def apply_if_due(self, x: Buffers) -> bool: ...


class Streaming(Algorithm):
    """What `fit_to_link` runs in place of D-PSGD.

    Args:
        base: the D-PSGD that was asked for.
    """

    name = "dpsgd with fit_to_link"
    requirements = Requirements(symmetric=True)
    capabilities = Capabilities(allows_compression=False, supports_groups=False)
    streams = True

    def __init__(self, base: Algorithm) -> None:
        self.base = base
        self.uses_gain = base.uses_gain
        self.built_from = base.built_from

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        ends_period = cast("Stream", mixer).apply_if_due(x)
        local.update()
        if ends_period:
            mixer.start(Average(x), out=x)
        return state
