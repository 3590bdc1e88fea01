"""Forwards."""

from hvd_gossip.graphs.analysis.cost import group_cost  # noqa: F401
