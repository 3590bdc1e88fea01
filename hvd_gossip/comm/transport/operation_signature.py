"""Forwards."""

from builtins import str as OperationSignature  # noqa: F401

from hvd_gossip.comm.collectives.matching import check_operation  # noqa: F401
