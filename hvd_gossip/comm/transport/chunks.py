"""Forwards."""

from hvd_gossip.comm.transport.base import (  # noqa: F401
    CHUNK_BYTES,
    EAGER_BYTES,
    MIN_CHUNK_BYTES,
    chunk_bytes,
    parse_bytes,
    split,
)
