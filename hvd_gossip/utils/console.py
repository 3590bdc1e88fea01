"""Forwards."""

from hvd_gossip.utils.terminal import duration  # noqa: F401
