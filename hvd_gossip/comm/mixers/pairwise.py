"""Forwards."""

from hvd_gossip.comm.asynchronous.mixer import PairwiseMixer  # noqa: F401
