"""Forwards."""

from hvd_gossip.train.records.run_folder import CONFIG, claim, lock, read_config  # noqa: F401
