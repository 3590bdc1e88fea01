"""A²CiD²: AD-PSGD with a continuous momentum, by which pairs mix as if they met more often.

The equations are those of `hvd_gossip.asynchronous.momentum`. Sends what AD-PSGD sends. Keeps three copies of the model
between steps. Source: Nabli, Belilovsky and Oyallon, A²CiD²: Accelerating Asynchronous Communication in Decentralized
Deep Learning (2023), arXiv:2306.08289.
"""

from __future__ import annotations

from hvd_gossip.algorithms.adpsgd import ADPSGD
from hvd_gossip.asynchronous.momentum import Momentum, momentum_of
from hvd_gossip.graphs import Schedule

__all__ = ["A2CiD2"]


class A2CiD2(ADPSGD):
    """AD-PSGD with the momentum of A²CiD², whose constants follow from the graph; see `ADPSGD` for the options."""

    name = "a2cid2"

    def mixing_momentum(self, schedule: Schedule) -> Momentum | None:
        return momentum_of(schedule, self.rate) if schedule.n > 1 else None
