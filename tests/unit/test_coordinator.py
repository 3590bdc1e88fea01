"""Operations that ranks submit in orders of their own are matched by name; here ranks are threads, without MPI."""

from __future__ import annotations

import queue
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from hvd_gossip.comm.collectives.coordinator import Coordinator
from hvd_gossip.comm.collectives.matching import Submitted, last_joined, match
from hvd_gossip.comm.collectives.operation import CollectiveError, HorovodInternalError, Plan, Request
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks


class Threads:
    """What a coordinator needs of MPI, for one of several ranks that are threads."""

    is_common = CollectiveChecks.is_common

    def __init__(self, rank: int, board: list[Any], barrier: threading.Barrier, mail: list[Any]) -> None:
        self.rank, self.size, self.comm = rank, barrier.parties, self
        self._board, self._barrier, self._mail = board, barrier, mail

    def allgather(self, value: Any) -> list[Any]:
        self._board[self.rank] = value
        self._barrier.wait(20)
        values = list(self._board)
        self._barrier.wait(20)
        return values

    def Get_rank(self):
        return self.rank

    def Get_size(self):
        return self.size

    def send(self, value, destination, tag):
        self._mail[self.rank].put(value)

    def recv(self, source, tag):
        return self._mail[source].get(timeout=20)

    def bcast(self, value):
        return self.allgather(value)[0]

    def allreduce_sum(self, numbers: list[int], purpose: str) -> list[int]:
        return [sum(column) % 2**64 for column in zip(*self.allgather(numbers), strict=True)]

    def attempt(self, operation: Callable[[], Any]) -> Any:
        return operation()


class Rank(Coordinator):
    """A rank that adds numbers."""

    def __init__(self, threads: Threads, has_thread: bool) -> None:
        super().__init__(threads, has_thread)  # type: ignore[arg-type]
        self.rank, self.size = threads.rank, threads.size

    def plan(self, number: int, text: str = "sum") -> Plan:
        return Plan(text, lambda comm: sum(comm.allgather(number)), substitute=lambda comm: comm.allgather(0))

    def total(self, name: str | None, number: int = 1) -> int:
        return self.wait(self.submit("sum", name, lambda: self.plan(number)))


@pytest.fixture(params=[True, False], ids=["thread", "no thread"])
def on_ranks(request: pytest.FixtureRequest) -> Iterator[Callable[..., list[Any]]]:
    """Run a function on several ranks at the same time, and return the results."""
    barriers = []

    def run(size: int, function: Callable[[Rank], Any]) -> list[Any]:
        barrier, board = threading.Barrier(size), [None] * size
        barriers.append(barrier)
        mail = [queue.SimpleQueue() for _ in range(size)]
        ranks = [Rank(Threads(rank, board, barrier, mail), request.param) for rank in range(size)]
        with ThreadPoolExecutor(size) as pool:
            return [future.result(30) for future in [pool.submit(function, rank) for rank in ranks]]

    yield run
    for barrier in barriers:
        barrier.abort()


@pytest.mark.parametrize("seed", range(5))
def test_any_order_of_submission_and_of_waiting(on_ranks, seed):
    def work(rank: Rank) -> bool:
        order = random.Random(f"{seed} {rank.rank}")
        names = [str(i) for i in range(30)]
        order.shuffle(names)
        operations = {}
        for name in names:
            operations[name] = rank.submit("sum", name, lambda name=name: rank.plan(int(name) + rank.rank))
            if order.random() < 0.7:
                rank.start(operations[name])
        order.shuffle(names)
        extra = sum(range(rank.size))
        return all(rank.wait(operations[name]) == int(name) * rank.size + extra for name in names)

    assert all(on_ranks(4, work))


@pytest.mark.parametrize("seed", range(5))
def test_ranks_join_after_any_number_of_steps(on_ranks, seed):
    steps = random.Random(seed).sample(range(6), 4)

    def work(rank: Rank) -> tuple[list[int], int, int]:
        counts = [rank.total("x") for _ in range(steps[rank.rank])]
        return counts, rank.join(), rank.total(None)

    results = on_ranks(4, work)
    for rank, (counts, last, after) in enumerate(results):
        assert counts == [sum(other > step for other in steps) for step in range(steps[rank])]
        assert steps[last] == max(steps)
        assert (last, after) == (results[0][1], 4)


def test_an_operation_that_one_rank_never_submits_holds_up_nobody(on_ranks):
    def work(rank: Rank) -> list[int]:
        if rank.rank == 0:
            rank.start(rank.submit("sum", "alone", lambda: rank.plan(1)))
        return [rank.total(name) for name in (None, "a", "b", None)]

    assert on_ranks(3, work) == [[3] * 4] * 3


def test_different_requests_and_errors_are_told_to_all(on_ranks):
    def fail(rank: Rank) -> Plan:
        raise ValueError("got nothing")

    def work(rank: Rank) -> list[str]:
        found = []
        for prepare in (lambda: rank.plan(1, "sum" if rank.rank else "product"), lambda: rank.rank and fail(rank)):
            with pytest.raises(CollectiveError) as caught:
                rank.wait(rank.submit("sum", "x", lambda prepare=prepare: prepare() or rank.plan(1)))
            assert isinstance(caught.value, ValueError)
            assert isinstance(caught.value, HorovodInternalError)
            found.append(str(caught.value))
        return [*found, rank.total("x")]

    texts = on_ranks(3, work)
    assert texts[0] == texts[1] == texts[2]
    assert "rank 0 called product, but rank 1 called sum" in texts[0][0]
    assert texts[0][1:] == ["got nothing (on ranks 1, 2)", 3]


def test_a_name_under_way_is_refused_at_once(on_ranks):
    def work(rank: Rank) -> int:
        operation = rank.submit("sum", "x", lambda: rank.plan(1))
        with pytest.raises(ValueError, match="Another sum named 'x' is still in progress"):
            rank.submit("sum", "x", lambda: rank.plan(1))
        return rank.wait(operation)

    assert on_ranks(2, work) == [2, 2]


def test_a_name_can_be_used_again_after_a_wrong_argument(on_ranks):
    def work(rank: Rank) -> int:
        if rank.rank == 0:
            assert rank.submit("sum", "x", lambda: int("one")).cause is not None
        else:
            with pytest.raises(CollectiveError, match=r"invalid literal .*\(on rank 0\)"):
                rank.total("x")
        return rank.total("x")

    assert on_ranks(3, work) == [3, 3, 3]


def test_matches_come_in_one_order():
    """That of the first rank, whichever rank asks."""
    x, y, z = (Request("sum", name) for name in "xyz")
    ranks = [Submitted({"z": z, "x": x, "y": y}), Submitted({"y": y, "x": x})]
    assert [found.name for found in match(ranks)] == ["x", "y"]


def test_a_rank_that_has_joined_is_missing_only_where_all_are_needed():
    request = Request("gather", "gather of x")
    error = match([Submitted({"x": request}), Submitted({}, joined=(1, 1.0))])[0].error
    assert error == "gather needs all ranks, but rank 1 called join(). Call it before join(), or use allreduce."
    replaced = request._replace(substitute=print)
    assert match([Submitted({"x": replaced}), Submitted({}, joined=(1, 1.0))])[0].error is None
    # What only ranks have submitted that have joined waits for the others.
    assert match([Submitted({"x": replaced}, joined=(1, 1.0)), Submitted({}, joined=(1, 1.0))]) == []


def test_the_last_rank_to_join_is_found_although_clocks_are_read_at_different_moments():
    first, last = Submitted({}, joined=(2, 0.001)), Submitted({}, joined=(1, 0.002))
    assert last_joined([first, last]) == 1
    assert last_joined([last, first]) == 0
    assert last_joined([first, last, Submitted({})]) is None
