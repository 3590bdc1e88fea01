"""Forwards."""

from hvd_gossip.train.records.checkpoint import MANIFEST, complete_checkpoints, read_files  # noqa: F401
