"""Forwards."""

from hvd_gossip.train.backends.device import choose, describe, identify, share_cores  # noqa: F401
