"""Forwards."""

from hvd_gossip.torch.averaging import merge  # noqa: F401
