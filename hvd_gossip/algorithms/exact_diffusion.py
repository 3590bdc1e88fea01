"""Exact diffusion: D² on (I + W)/2, which works for any symmetric W.

`h(t) = x(t) + u(t)`,  `x(t+1) = (I + W)/2 (h(t) + x(t) - h(t-1))`,  h(-1) = x(0)

Requires a symmetric, static W.

Memory: one copy of the model. Communication per rank and step: the model to each neighbor.

Source: Yuan, Ying, Zhao and Sayed, Exact Diffusion for Distributed Optimization and Learning, Part I: Algorithm
Development (2017), arXiv:1702.05122.
"""

from __future__ import annotations

from hvd_gossip.algorithms.d2 import D2
from hvd_gossip.algorithms.requirements import check_schedule
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.weights import lazy_schedule

__all__ = ["ExactDiffusion"]


class ExactDiffusion(D2):
    """D² on the matrix (I + W)/2, which has no negative eigenvalues."""

    name = "exact_diffusion"

    def prepare(self, schedule: Schedule) -> Schedule:
        """Return the schedule with (I + W)/2 in place of W."""
        check_schedule(self.name, self.requirements, schedule)
        return lazy_schedule(schedule) if schedule.n > 1 else schedule
