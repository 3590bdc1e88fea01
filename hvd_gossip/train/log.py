"""Forwards."""

from hvd_gossip.train.records.log import read  # noqa: F401
