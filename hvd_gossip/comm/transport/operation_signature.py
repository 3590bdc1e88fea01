"""What ranks ask for in an operation, compared before anything of it is sent."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from hvd_gossip.comm.runtime import collective_checks, mpi as MPI, stall
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, collective_error, digest, raise_collectively
from hvd_gossip.comm.transport.dist_graph import edge_balance, raise_edge
from hvd_gossip.graphs import Row

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["OperationSignature", "check_operation", "compare", "compare_pair"]

HEADER_TAG, TEXT_TAG = 2, 3
"""Of the messages between the two ranks of a pair."""


class OperationSignature(NamedTuple):
    """What one rank asks for.

    Attributes:
        text: in words, which are the same on all ranks.
        digest: of what the words leave out, the same on all ranks too.
        row: edges that belong to this call alone.
    """

    text: str
    digest: bytes = b""
    row: Row | None = None


def check_operation(checks: CollectiveChecks, prepare: Callable[[], OperationSignature]) -> None:
    """Let every rank check its arguments, and compare the operations of all ranks.

    Raises:
        ValueError: on every rank alike, when one has a wrong argument, or they ask for different operations.
    """
    signature, error, cause = collective_checks.run(prepare)
    try:
        compare(checks, signature, error)
    except ValueError as raised:
        raise raised from cause


def compare(checks: CollectiveChecks, signature: OperationSignature | None, error: str | None) -> None:
    """Compare the operations of all ranks.

    Raises:
        ValueError: on every rank alike, when one has an error or they ask for different operations; says who.
    """
    number = digest((signature.text, signature.digest)) if signature else 0
    balance = edge_balance(signature.row, checks.rank) if signature and signature.row else 0
    purpose = f"begin {signature.text}" if signature else "tell its error"
    # One small allreduce answers three questions; the texts travel only after a no.
    errors, edges, total = checks.allreduce_sum([error is not None, balance, number], purpose)
    if not errors and not edges and total == number * checks.size % 2**64:
        return
    raise_collectively(checks.comm, error)
    assert signature is not None
    texts = checks.comm.allgather(signature.text)
    if odd := [rank for rank, text in enumerate(texts) if text != texts[0]]:
        raise collective_error(
            f"ranks ask for different operations: rank 0 for {texts[0]}, rank {odd[0]} for {texts[odd[0]]}"
        )
    if signature.row:
        raise_edge(checks.comm, signature.row, "of this call", None)
    raise collective_error(
        f"{signature.text}: edges or weights of the graph differ between ranks; give every rank the same graph"
    )


def compare_pair(comm: Intracomm, other: int, text: str, error: str | None) -> None:
    """Compare the operations of two ranks.

    Raises:
        ValueError: on both ranks alike, when one has an error or they ask for different operations.
    """
    own, peer = np.array([error is not None, digest(text)], np.uint64), np.empty(2, np.uint64)
    requests = [comm.Irecv(peer, other, HEADER_TAG), comm.Isend(own, other, HEADER_TAG)]
    stall.wait(lambda: MPI.Request.Testall(requests))
    if not own[0] and np.array_equal(own, peer):
        return
    peer_error, peer_text = comm.sendrecv((error, text), other, TEXT_TAG, source=other, recvtag=TEXT_TAG)
    if error is not None:
        raise collective_error(error)
    if peer_error is not None:
        raise collective_error(f"{peer_error} (on rank {other})")
    raise collective_error(f"two ranks ask for different operations: this one for {text}, rank {other} for {peer_text}")
