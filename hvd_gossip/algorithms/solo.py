"""Independent training: the replicas never communicate.

`x <- x + u(x, g)`

Memory: no extra copies. Communication: none.

Source: Vogels, Hendrikx and Jaggi, Beyond Spectral Gap: The Role of the Topology in Decentralized Learning (2022),
arXiv:2206.03093 (the baseline "solo").
"""

from __future__ import annotations

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.mixing.base import Buffers, Mixer

__all__ = ["Solo"]


class Solo(Algorithm):
    """Apply only the local update."""

    name = "solo"
    capabilities = Capabilities(allows_local_steps=True, mixes_parameters=True)
    averages_globally = True

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        local.update()
        return state
