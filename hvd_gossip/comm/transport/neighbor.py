"""Forwards."""

from hvd_gossip.comm.transport.base import split  # noqa: F401
from hvd_gossip.comm.transport.messages import NeighborAverage, check_buffer  # noqa: F401
