"""Forwards."""

from hvd_gossip.comm.collectives.process_set import world_of  # noqa: F401
