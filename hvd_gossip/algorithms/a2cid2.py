"""A²CiD²: AD-PSGD with a continuous momentum that speeds up mixing without additional communication.

Each replica has a second copy x~ of its parameters, and updates apply to both. Between events,
`d[x, x~]/dt = [[-eta, eta], [eta, -eta]] [x, x~]`. When i and j meet, `x_i <- (x_i + x_j)/2` and
`x~_i <- x~_i + alpha~ (x_j - x_i)`.

Memory: three copies of the model. Communication: as for AD-PSGD.

Source: Nabli, Belilovsky and Oyallon, A²CiD²: Accelerating Asynchronous Communication in Decentralized Deep Learning
(2023), arXiv:2306.08289.
"""

from __future__ import annotations

from hvd_gossip.algorithms.adpsgd import ADPSGD
from hvd_gossip.asynchronous.momentum import Momentum, momentum_of
from hvd_gossip.graphs import Schedule

__all__ = ["A2CiD2"]


class A2CiD2(ADPSGD):
    """AD-PSGD with A²CiD² momentum, whose constants are derived from the graph. See `ADPSGD` for the options."""

    name = "a2cid2"

    def mixing_momentum(self, schedule: Schedule) -> Momentum | None:
        return momentum_of(schedule, self.rate) if schedule.n > 1 else None
