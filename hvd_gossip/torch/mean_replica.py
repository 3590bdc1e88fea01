"""Forwards."""

from hvd_gossip.torch.averaging import copy_mean  # noqa: F401
