"""Forwards."""

from hvd_gossip.graphs.topologies.base import check_replicas  # noqa: F401
