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
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.requirements import Capabilities, Requirements
from hvd_gossip.mixing.base import Buffers, Mixer

__all__ = ["Streaming", "fitted_to_link"]


class Stream(Protocol):
    """A mixer whose `mix` adds what is due."""

    def start_mix(self, buffers: Buffers) -> None: ...


class Streaming(Algorithm):
    """The step around a `StreamingMixer`."""

    name = "dpsgd with fit_to_link"
    requirements = Requirements(symmetric=True)
    capabilities = Capabilities(allows_compression=False, supports_groups=False, streams=True)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        mixer.mix(x)
        local.update()
        cast("Stream", mixer).start_mix(x)
        return state


def fitted_to_link(
    algorithm: Algorithm, compression: object, overlap: bool, group_size: object, survives: bool
) -> Streaming:
    """Return what `fit_to_link` runs in place of an algorithm with these options.

    Raises:
        ValueError: one of them says in another way how to exchange.
    """
    if type(algorithm) is not DPSGD:
        raise ValueError(f"got fit_to_link with algorithm {algorithm.name!r}: it is an option of dpsgd, leave one out")
    for option, value in (("compression", compression), ("overlap", overlap), ("group_size", group_size)):
        if value:
            raise ValueError(f"got {option} with fit_to_link, which chooses what is sent and when: leave one out")
    if survives:
        raise ValueError("got fit_to_link with on_failure, but its ranks cannot go on without others: leave one out")
    streaming = Streaming()
    streaming.uses_gain = algorithm.uses_gain
    streaming.built_from = algorithm.built_from
    return streaming
