"""D-PSGD: each replica takes a local step and averages with its neighbors.

Adapt then combine (atc): `x <- W (x + u(x, g))`

Adapt with combine (awc): `x <- W x + u(W x, g)`, where g is computed before mixing

For plain SGD, `u = -lr g`, and awc is `X <- W X - lr G(X)`. Assumes that W is doubly stochastic. Otherwise the replicas
converge to a weighted mean, and a warning reports its weights.

Memory: no extra copies. Communication per rank and step: the model to each out-neighbor.

Source: Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms? A Case Study for Decentralized
Parallel Stochastic Gradient Descent (2017), arXiv:1705.09056.
"""

from __future__ import annotations

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.mixing.base import Buffers, Mixer, mix_last
from hvd_gossip.utils import spec_string

__all__ = ["DPSGD"]

ORDERS = ("atc", "awc")


class DPSGD(Algorithm):
    """A local update and a neighborhood average, in either order.

    Args:
        order: "atc" updates and then mixes. "awc" mixes and then updates, with the gradient computed before mixing.

    Raises:
        ValueError: `order` is neither "atc" nor "awc".
    """

    name = "dpsgd"

    def __init__(self, order: str = "atc") -> None:
        spec_string.check_choice("order", order, ORDERS)
        self.order = order
        self.capabilities = Capabilities(
            overlaps_backward=order == "awc",
            overlaps_forward=order == "atc",
            allows_local_steps=True,
            mixes_parameters=True,
            averages_every_step=True,
        )

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        if self.order == "awc":
            mixer.mix(x)
            local.update()
        else:
            local.update()
            mix_last(mixer, x)
        return state
