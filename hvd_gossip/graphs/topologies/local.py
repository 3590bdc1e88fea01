"""Forwards."""

from hvd_gossip.graphs.topologies.matrix import LocalTopology  # noqa: F401
