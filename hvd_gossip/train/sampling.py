"""Forwards."""

from hvd_gossip.train.backends.sampling import Batches, DirichletSampler  # noqa: F401
