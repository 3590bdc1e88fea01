"""Forwards."""

from hvd_gossip.graphs.topologies.matrix import EdgeList  # noqa: F401
