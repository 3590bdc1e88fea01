"""Forwards."""

from hvd_gossip.comm.transport.staging import (  # noqa: F401
    MAX_COUNT,
    fits_one_call,
    mpi_buffer,
    pieces,
    row_bytes,
    spans,
)
