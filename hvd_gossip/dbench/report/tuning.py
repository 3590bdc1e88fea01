"""Forwards."""

from hvd_gossip.dbench.report.groups import learning_rate  # noqa: F401
