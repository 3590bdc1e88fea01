"""Which waits can never end, given what ranks have said about themselves. The work is linear in the ranks.

What a rank has said stays true until its wait is over, so that old messages do no harm: if a wait cannot end before
another one ends, and that one not before the first, neither ever does.

Source: Chandy, Misra and Haas, Distributed Deadlock Detection (1983), doi:10.1145/357360.357365 (the model in which a
process waits for all of several others).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from hvd_gossip.comm.runtime.stall import SKIPPING

__all__ = ["UNSERVED", "Statement", "explain", "find_deadlock"]

UNSERVED = "unserved"
"""Begins the name of an operation in which ranks that have joined take no part."""
MAX_TEXT = 300
"""Characters of an operation in a message."""


class Statement(NamedTuple):
    """What a rank says of itself when it does nothing until a wait is over, or has ended.

    Attributes:
        world: the number of the world in which this is so.
        begun: how often it has begun each operation, by name.
        operation: the name of the one that it waits in; None if it has ended.
        ranks: those that have to begin this operation as often as this rank. None stands for all ranks that have the
            operation in their `begun`, so that the size of a statement does not grow with the job.
        where: the operation in words, which follow the name of a missing rank.
        has_joined: whether it takes part in the operations of others meanwhile.
        releases: how many optimizers it has freed with each set of ranks. Their operations then leave `begun`.
        advice: as in `stall.Monitor`.
        fact: likewise.
    """

    world: int
    begun: Mapping[str, int]
    operation: str | None = None
    ranks: Sequence[int] | None = ()
    where: str = ""
    has_joined: bool = False
    releases: Mapping[str, int] = {}
    advice: str = ""
    fact: str = ""

    @property
    def awaited(self) -> tuple[str, int]:
        """The operation that the rank waits in, and how often it has begun it."""
        assert self.operation is not None
        return self.operation, self.begun[self.operation]

    def serves(self, operation: str) -> bool:
        """Return whether the rank takes part in an operation while it waits."""
        return self.has_joined and not operation.startswith(UNSERVED)

    def is_later_than(self, other: Statement) -> bool:
        """Return whether both ranks have met to free an optimizer since the other one spoke, so its wait is over."""
        return any(self.releases.get(name, 0) > count for name, count in other.releases.items())

    def is_missing_in(self, other: Statement) -> bool:
        """Return whether the rank has not begun the operation that another one waits in, and cannot do so meanwhile."""
        if other.operation is None or self.serves(other.operation):
            return False
        name, count = other.awaited
        if name not in self.begun and self.is_later_than(other):
            return False
        return self.begun.get(name, count if other.ranks is None else 0) < count


def dependencies(statements: Mapping[int, Statement]) -> dict[Hashable, list[Hashable]]:
    """Return what each rank waits for.

    Ranks that wait for all others share one node for their operation and its count. That node waits for the ranks that
    are behind it, directly or through the node of the next lower count.
    """
    graph: dict[Hashable, list[Hashable]] = {}
    awaited = defaultdict[str, set[int]](set)
    for rank, statement in statements.items():
        if statement.operation is None:
            graph[rank] = [rank]
        elif statement.ranks is None:
            graph[rank] = [statement.awaited]
            graph[statement.awaited] = []
            awaited[statement.operation].add(statement.awaited[1])
        else:
            graph[rank] = list(missing_neighbors(statements, statement))
    counts = {name: sorted(numbers) for name, numbers in awaited.items()}
    for name, numbers in counts.items():
        for lower, higher in pairwise(numbers):
            graph[name, higher].append((name, lower))
    for rank, statement in statements.items():
        for name, begun in statement.begun.items():
            if name in counts and begun < counts[name][-1] and not statement.serves(name):
                graph[name, counts[name][bisect_right(counts[name], begun)]].append(rank)
    return graph


def missing_neighbors(statements: Mapping[int, Statement], waiting: Statement) -> list[int]:
    return [rank for rank in waiting.ranks or () if rank in statements and statements[rank].is_missing_in(waiting)]


def find_stuck(statements: Mapping[int, Statement]) -> dict[int, Statement]:
    """Return the ranks that have ended or can never go on."""
    graph = dependencies(statements)
    waiters = defaultdict[Hashable, list[Hashable]](list)
    for node, needed in graph.items():
        for other in needed:
            waiters[other].append(node)
    remaining = {node: len(needed) for node, needed in graph.items()}
    # Whoever misses nobody can go on, and then others that miss only them.
    free = [node for node, count in remaining.items() if count == 0]
    while free:
        for waiter in waiters[free.pop()]:
            remaining[waiter] -= 1
            if remaining[waiter] == 0:
                free.append(waiter)
    return {rank: statements[rank] for rank in sorted(statements) if remaining[rank]}


def find_deadlock(statements: Mapping[int, Statement]) -> tuple[int, int] | None:
    """Return a rank whose wait can never end, and one that it waits for, or None.

    Example:
        >>> waits = Statement(1, {"allreduce": 3}, "allreduce", None)
        >>> find_deadlock({0: waits, 1: Statement(1, {"allreduce": 2})})
        (0, 1)
        >>> find_deadlock({0: waits, 1: Statement(1, {"allreduce": 3})})
    """
    stuck = find_stuck(statements)
    causes: dict[str, list[int]] = {}
    pairs = []
    for rank, statement in stuck.items():
        if statement.ranks is not None:
            pairs += [(rank, other) for other in missing_neighbors(stuck, statement)]
            continue
        name, _ = statement.awaited
        if name not in causes:
            causes[name] = furthest_behind(stuck, name)
        pairs += [(rank, other) for other in causes[name] if stuck[other].is_missing_in(statement)]
    # Two ranks that miss each other have another order of operations. Next to that, a rank that has ended is a cause.
    mutual = [(min(pair), max(pair)) for pair in pairs if waits_for(stuck, *pair[::-1])]
    return min(mutual or pairs, key=lambda pair: (stuck[pair[1]].operation is not None, pair), default=None)


def furthest_behind(statements: Mapping[int, Statement], name: str) -> list[int]:
    """Return the rank that has begun an operation least often, among those that wait and among those that ended."""
    members = [rank for rank, statement in statements.items() if name in statement.begun and not statement.serves(name)]
    ended = [rank for rank in members if statements[rank].operation is None]
    waiting = [rank for rank in members if statements[rank].operation is not None]
    return [min(ranks, key=lambda rank: statements[rank].begun[name]) for ranks in (ended, waiting) if ranks]


def waits_for(statements: Mapping[int, Statement], rank: int, other: int) -> bool:
    waiting = statements[rank]
    return statements[other].is_missing_in(waiting) and (waiting.ranks is None or other in waiting.ranks)


def explain(statements: Mapping[int, Statement], rank: int, missing: int) -> str:
    """Return a line about a wait that cannot end."""
    first = statements[rank]
    second = statements[missing]
    advice = first.fact + second.fact + (first.advice or second.advice or SKIPPING)
    if second.operation is None:
        return (
            f"Rank {missing} has exited, but rank {rank} is waiting for rank {missing} {shorten(first.where)}; the job "
            "ends. All ranks must call each operation the same number of times. A rank that runs out of data must "
            f"call hvd.join().{advice}"
        )
    awaited = next(other for other in (rank, *find_stuck(statements)) if waits_for(statements, missing, other))
    return (
        f"Deadlock between different operations: rank {rank} is waiting for rank {missing} {shorten(first.where)}, and "
        f"rank {missing} is waiting for rank {awaited} {shorten(second.where)}; the job ends. All ranks must call the "
        f"same operations in the same order.{advice}"
    )


def shorten(text: str) -> str:
    """Return a text with at most `MAX_TEXT` characters."""
    return text if len(text) <= MAX_TEXT else f"{text[:MAX_TEXT]}…"
