"""Forwards."""

from hvd_gossip.graphs.weights import column_stochastic_schedule, lazy_schedule  # noqa: F401
