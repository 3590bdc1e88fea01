"""Forwards."""

from hvd_gossip.graphs.topologies.derived import Permuted  # noqa: F401
