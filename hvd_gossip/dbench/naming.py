"""Forwards."""

from hvd_gossip.dbench.runs import experiment_name  # noqa: F401
