"""Forwards."""

from hvd_gossip.mixing.matrix import GroupedMixer  # noqa: F401
