"""Forwards."""

from hvd_gossip.comm.runtime.job import check_communicator, communicator_of, create_group  # noqa: F401
