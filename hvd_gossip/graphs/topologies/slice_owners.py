"""Forwards."""

from hvd_gossip.graphs.topologies.derived import SliceOwners  # noqa: F401
