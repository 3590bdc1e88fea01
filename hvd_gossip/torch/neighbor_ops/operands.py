"""Forwards."""

from hvd_gossip.torch.collective_ops.submission import describe, unexpanded  # noqa: F401
