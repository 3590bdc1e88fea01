"""Forwards."""

from hvd_gossip.graphs.families.ada import AdaFeedback  # noqa: F401
