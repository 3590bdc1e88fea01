"""Waits that never end are found when ranks stop for good, and never while they can go on, however old messages are."""

from __future__ import annotations

import itertools
import random
from collections import Counter

import pytest

from hvd_gossip.comm.runtime.deadlocks import Statement, dependencies, explain, find_deadlock

RANKS = 5
Program = list[tuple[str, list[int]]]


def random_program(generator: random.Random) -> Program:
    """Return operations, each by name and ranks, in an order that is the same on all ranks."""
    sets = {"allreduce": list(range(RANKS)), **{f"pair {i}": generator.sample(range(RANKS), 2) for i in range(4)}}
    return [(name, sets[name]) for name in generator.choices(list(sets), k=20)]


def run(programs: list[Program], generator: random.Random, can_stop: bool) -> tuple[dict[int, Statement], set[int]]:
    """Run each rank's operations in a random order of events; return the last statements and the ranks that are stuck.

    Ranks that wait or have ended make statements now and then, which nobody takes back.
    """
    begun = [Counter(allreduce=0) for _ in range(RANKS)]
    places, statements = [0] * RANKS, dict[int, Statement]()

    def waits(rank: int) -> bool:
        name, ranks = programs[rank][places[rank]]
        return any(begun[other][name] < begun[rank][name] for other in ranks)

    def state(rank: int) -> None:
        name, ranks = programs[rank][places[rank]] if places[rank] < len(programs[rank]) else (None, [])
        statements[rank] = Statement(1, dict(begun[rank]), name, None if name == "allreduce" else ranks, f"in {name}")

    def can_move(rank: int) -> bool:
        return places[rank] < len(programs[rank]) and not (rank in inside and waits(rank))

    inside: set[int] = set()
    while moving := [rank for rank in range(RANKS) if can_move(rank)]:
        if not can_stop:
            assert find_deadlock(statements) is None
        rank = generator.choice(moving)
        if rank in inside:
            inside.remove(rank)
            places[rank] += 1
        else:
            inside.add(rank)
            begun[rank][programs[rank][places[rank]][0]] += 1
        for other in range(RANKS):
            ended = places[other] == len(programs[other])
            if generator.random() < 0.3 and (ended or (other in inside and waits(other))):
                state(other)
    for rank in range(RANKS):
        state(rank)
    return statements, {rank for rank in range(RANKS) if places[rank] < len(programs[rank])}


def of_rank(program: Program, rank: int) -> Program:
    return [operation for operation in program if rank in operation[1]]


@pytest.mark.parametrize("seed", range(100))
def test_ranks_with_the_same_operations_are_never_stuck(seed: int) -> None:
    generator = random.Random(seed)
    program = random_program(generator)
    statements, stuck = run([of_rank(program, rank) for rank in range(RANKS)], generator, can_stop=False)
    assert not stuck and find_deadlock(statements) is None


@pytest.mark.parametrize("seed", range(100))
@pytest.mark.parametrize("change", ["ends", "swaps"])
def test_ranks_that_stop_for_good_are_found(seed: int, change: str) -> None:
    """One rank ends early, or does two operations in another order."""
    generator = random.Random(seed)
    program = random_program(generator)
    programs = [of_rank(program, rank) for rank in range(RANKS)]
    odd = generator.randrange(RANKS)
    place = generator.randrange(len(programs[odd]) - 1)
    if change == "ends":
        del programs[odd][place:]
    else:
        programs[odd][place : place + 2] = programs[odd][place : place + 2][::-1]
    statements, stuck = run(programs, generator, can_stop=True)
    found = find_deadlock(statements)
    assert (found is not None) == bool(stuck)
    if found:
        text = explain(statements, *found)
        assert (f"Rank {odd} has exited" in text) if change == "ends" else ("Deadlock between" in text)


def test_a_rank_that_has_joined_takes_part_and_waits_for_all() -> None:
    joined = Statement(1, {"round": 5}, "round", None, "to join", has_joined=True)
    trains = Statement(1, {"round": 4, "mix": 3}, "mix", [0], "in mix")
    assert find_deadlock({0: joined, 1: trains}) is None
    assert find_deadlock({0: joined, 1: trains, 2: Statement(1, {"round": 4})}) == (0, 2)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("wait", ["for all", "for all, each at another step", "in a chain"])
def test_the_work_is_linear_in_the_number_of_ranks(wait, monkeypatch):
    n = 10_000
    counts = [5] * n if wait == "for all" else range(1, n + 1)
    statements = {
        rank: Statement(1, {"step": counts[rank]}, "step", [rank - 1] if wait == "in a chain" else None)
        for rank in range(1, n)
    }
    comparisons, compare = itertools.count(), Statement.is_missing_in
    monkeypatch.setattr(Statement, "is_missing_in", lambda *pair: (next(comparisons), compare(*pair))[1])
    assert find_deadlock(statements) is None
    assert sum(map(len, dependencies(statements).values())) <= 3 * n
    assert find_deadlock({0: Statement(1, {"step": 0}), **statements}) == (1, 0)
    assert next(comparisons) <= 8 * n


@pytest.mark.parametrize("operation", ["second", None])
@pytest.mark.parametrize(("freed_with", "found"), [("world", None), ("other ranks", (0, 1))])
def test_a_wait_is_over_once_both_ranks_have_freed_an_optimizer(operation, freed_with, found):
    old = Statement(1, {"first": 3}, "first", [1], releases={"world": 0})
    new = Statement(1, {"second": 1}, operation, [0], releases={"world": 0, freed_with: 1})
    assert find_deadlock({0: old, 1: new}) == found
