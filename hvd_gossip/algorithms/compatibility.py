"""Forwards."""

from hvd_gossip.algorithms.runner import check_combination  # noqa: F401
