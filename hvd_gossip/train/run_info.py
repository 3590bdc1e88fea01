"""Forwards."""

from hvd_gossip.train.records.run_folder import read_about as read  # noqa: F401
