"""Forwards."""

from hvd_gossip.graphs.analysis.cost import ring_allreduce_cost, tree_allreduce_cost  # noqa: F401
