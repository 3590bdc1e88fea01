"""Forwards."""

from hvd_gossip.comm.asynchronous.counters import Counters, share_numbers  # noqa: F401
