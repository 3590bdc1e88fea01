"""Whether ranks ask for the same, and what is wrong otherwise: the same answer on every rank.

`match` pairs operations by their names, among all that ranks have submitted. `compare_next` and `compare_pair` are for
operations that ranks call in the same order.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hvd_gossip.comm.collectives.operation import Request
from hvd_gossip.comm.runtime import collective_checks, mpi as MPI, stall
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, collective_error, digest, merge_errors
from hvd_gossip.comm.runtime.stall import INSPECT_SECONDS, SHOWN_RANKS, name_ranks
from hvd_gossip.comm.transport.dist_graph import edge_balance, raise_edge
from hvd_gossip.graphs import Row

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = [
    "Match",
    "Round",
    "Submitted",
    "check_operation",
    "compare_next",
    "compare_pair",
    "describe_request",
    "different",
    "last_joined",
    "match",
    "plan_round",
]

HEADER_TAG, TEXT_TAG = 2, 3
"""Of the messages between the two ranks of a pair."""


class Submitted(NamedTuple):
    """What one rank has submitted and not got back.

    Attributes:
        requests: by the name of the operation, in the order of submission.
        unnamed: how many operations without a name the rank has submitted.
        joined: rounds and seconds since the rank has joined, or None.
        awaited: the name of the operation that the rank waits for, or None.
        waited: seconds since then in which it does nothing else.
        steps: how many steps the rank has taken with data of its own before it joined.
    """

    requests: Mapping[str, Request]
    unnamed: int = 0
    joined: tuple[int, float] | None = None
    awaited: str | None = None
    waited: float = 0.0
    steps: int = 0


class Match(NamedTuple):
    """An operation for which no rank is missing.

    Attributes:
        name: of the operation.
        error: why it cannot take place, or None.
        substitute: takes part for ranks that have joined.
    """

    name: str
    error: str | None = None
    substitute: Callable[[Any], Any] | None = None


class Round(NamedTuple):
    """What all ranks learn in a round of the coordinator. Its size does not grow with their number.

    Attributes:
        matches: the operations that take place.
        last_joined: the rank that has joined last, or None as long as one has not joined.
        unnamed: the most operations without a name that any rank has submitted.
        missing: for each operation, the first ranks that have not submitted it, and the number of all these.
    """

    matches: list[Match]
    last_joined: int | None
    unnamed: int
    missing: dict[str, tuple[list[int], int]]


def plan_round(ranks: Sequence[Submitted]) -> Round:
    """Return what happens in a round."""
    missing = {}
    for name in {name for rank in ranks for name in rank.requests}:
        if absent := missing_ranks(name, ranks):
            missing[name] = absent[:SHOWN_RANKS], len(absent)
    return Round(match(ranks) or different(ranks), last_joined(ranks), max(rank.unnamed for rank in ranks), missing)


def match(ranks: Sequence[Submitted]) -> list[Match]:
    """Return the operations that all ranks have submitted, but for those that have joined, in one order for all.

    Example:
        >>> x, y = Request("allreduce", "allreduce of x"), Request("allreduce", "allreduce of y")
        >>> [found.name for found in match([Submitted({"x": x, "y": y}), Submitted({"y": y})])]
        ['y']
    """
    names = dict.fromkeys(name for rank in ranks for name in rank.requests)
    return [compare(name, ranks) for name in names if is_complete(name, ranks)]


def different(ranks: Sequence[Submitted]) -> list[Match]:
    """Return the operations that ranks wait for without end, for each waits for another one; all have an error.

    Example:
        >>> x, y = Request("allreduce", "allreduce of x"), Request("broadcast", "broadcast of y")
        >>> ranks = [Submitted({"x": x}, awaited="x", waited=3), Submitted({"y": y}, awaited="y", waited=3)]
        >>> different(ranks)[0].error
        'The ranks called different operations: rank 0 called allreduce of x, but rank 1 called broadcast of y'
    """
    waiting = {number: rank for number, rank in enumerate(ranks) if rank.joined is None}
    if not waiting or any(rank.waited < INSPECT_SECONDS for rank in waiting.values()):
        return []
    names = {number: rank.awaited or "" for number, rank in waiting.items()}
    texts = {number: describe_request(name, waiting[number].requests[name]) for number, name in names.items()}
    first = next(iter(names))
    odd = next((number for number, name in names.items() if name != names[first]), None)
    if odd is None:
        return []
    error = contrast(texts, first, odd)
    return [Match(name, error) for name in dict.fromkeys(names.values())]


def describe_request(name: str, request: Request) -> str:
    """Return an operation in words, with its name if the user has given one.

    Example:
        >>> describe_request("allreduce.loss", Request("allreduce", "allreduce of x"))
        "allreduce of x, name 'loss'"
    """
    given = name.removeprefix(f"{request.kind}.")
    return request.text if given == name else f"{request.text}, name {given!r}"


def is_complete(name: str, ranks: Sequence[Submitted]) -> bool:
    """Return whether no rank is missing in an operation; one that has joined is not, if others go on."""
    missing = missing_ranks(name, ranks)
    return not missing and any(name in rank.requests and rank.joined is None for rank in ranks)


def missing_ranks(name: str, ranks: Sequence[Submitted]) -> list[int]:
    """Return the ranks that have neither submitted an operation nor joined."""
    return [number for number, rank in enumerate(ranks) if name not in rank.requests and rank.joined is None]


def compare(name: str, ranks: Sequence[Submitted]) -> Match:
    """Return the operation, with an error if its ranks ask for different things or for something impossible."""
    requests = [rank.requests.get(name) for rank in ranks]
    first = next(request for request in requests if request is not None)
    return Match(name, disagreement(requests) or absence(first, requests), first.substitute)


def disagreement(requests: Sequence[Request | None]) -> str | None:
    """Return which ranks have wrong arguments, or which two ask for different things, or None."""
    if errors := merge_errors([request and request.error for request in requests]):
        return errors
    texts = {rank: request.text for rank, request in enumerate(requests) if request is not None}
    first = next(iter(texts))
    if odd := [rank for rank, text in texts.items() if text != texts[first]]:
        return contrast(texts, first, odd[0])
    if len({request.fingerprint for request in requests if request is not None}) > 1:
        return (
            f"{texts[first]}: the edges or weights of the graph differ between ranks. Pass the same graph on every "
            "rank."
        )
    return None


def contrast(texts: Mapping[int, str], first: int, odd: int) -> str:
    """Return what two ranks ask for, side by side."""
    shown = excerpts(texts[first], texts[odd])
    return f"The ranks called different operations: rank {first} called {shown[0]}, but rank {odd} called {shown[1]}"


def excerpts(*texts: str, limit: int = 400) -> list[str]:
    """Return texts as they are, or, where one is long, their beginnings and the places where they differ.

    Example:
        >>> excerpts("sum of " + 100 * "a, " + "b, c", "sum of " + 100 * "a, " + "d", limit=40)
        ['sum of a, … b, c', 'sum of a, … d']
    """
    if max(map(len, texts)) <= limit:
        return list(texts)
    common = os.path.commonprefix(texts)
    start = common.rfind(", ") + 2
    return [f"{text[: limit // 4]}… {text[start : start + limit // 2]}" for text in texts]


def absence(first: Request, requests: Sequence[Request | None]) -> str | None:
    """Return which ranks have joined although the operation needs them, or None."""
    joined = [rank for rank, request in enumerate(requests) if request is None]
    if not joined or first.substitute is not None:
        return None
    ranks = name_ranks(joined)
    return f"{first.kind} needs all ranks, but {ranks} called join(). Call it before join(), or use allreduce."


def last_joined(ranks: Sequence[Submitted]) -> int | None:
    """Return the rank that has joined last, or None as long as one has not joined.

    Example:
        >>> last_joined([Submitted({}, joined=(1, 0.5)), Submitted({}, joined=(1, 2.0))])
        0
    """
    # A rank may pause at any time, so its clock only decides between ranks that have done equally much. All of them
    # take part in each round, and a rank that has taken more steps has needed the others after they joined.
    ages = [(rank.joined[0], -rank.steps, rank.joined[1]) for rank in ranks if rank.joined is not None]
    return ages.index(min(ages)) if len(ages) == len(ranks) else None


def compare_next(
    checks: CollectiveChecks, request: Request, row: Row | None = None, explain: Callable[[], str | None] | None = None
) -> str | None:
    """Return why the operation that each rank has come with cannot take place, or None.

    Args:
        checks: the ranks, which all call this.
        request: of this rank.
        row: edges that belong to this call alone.
        explain: returns a more specific error, or None. It may communicate, because it is called only if all ranks
            have valid requests of the same kind.
    """
    number = digest((request.text, request.fingerprint))
    balance = edge_balance(row, checks.rank) if row else 0
    purpose = "report its error" if request.error else f"begin {request.text}"
    # One small allreduce answers three questions; the texts travel only after a no.
    errors, edges, total = checks.allreduce_sum([request.error is not None, balance, number], purpose)
    if not errors and not edges and checks.is_common(number, total):
        return None
    requests = checks.comm.allgather(request)
    error = disagreement(requests)
    if explain and not errors and all(other.kind == request.kind for other in requests):
        error = explain() or error
    if error is None and row:
        try:
            raise_edge(checks.comm, row, "of this call", None)
        except ValueError as edge:
            return str(edge)
    return error


def compare_pair(comm: Intracomm, other: int, request: Request) -> str | None:
    """Return why the operation that this rank and another one have come with cannot take place, or None."""
    own, peer = np.array([request.error is not None, digest(request.text)], np.uint64), np.empty(2, np.uint64)
    messages = [comm.Irecv(peer, other, HEADER_TAG), comm.Isend(own, other, HEADER_TAG)]
    stall.wait(lambda: MPI.Request.Testall(messages))
    if request.error is None and own.tobytes() == peer.tobytes():
        return None
    asked = comm.sendrecv(request, other, TEXT_TAG, source=other, recvtag=TEXT_TAG)
    if request.error or asked.error:
        return request.error or f"{asked.error} (on rank {other})"
    return (
        f"The two ranks called different operations: this rank called {request.text}, but rank {other} called "
        f"{asked.text}"
    )


def check_operation(
    checks: CollectiveChecks,
    prepare: Callable[[], str],
    fingerprint: bytes = b"",
    kind: str = "check",
    explain: Callable[[], str | None] | None = None,
) -> None:
    """Check that all ranks begin the same, where the caller does several exchanges by itself.

    Args:
        checks: the ranks.
        prepare: check the arguments, and return what is asked for in words.
        fingerprint: as in `Request`.
        kind: as in `Request`; a caller that passes `explain` needs a kind of its own.
        explain: as for `compare_next`.

    Raises:
        ValueError: on every rank alike, when one has a wrong argument, or they ask for different operations.
    """
    text, error, cause = collective_checks.run(prepare)
    if error := compare_next(checks, Request(kind, text or "", error, fingerprint), explain=explain):
        raise collective_error(error) from cause
