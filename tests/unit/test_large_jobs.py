"""What late ranks and `join` cost in a job of 1,008 ranks, counted on a network in memory."""

import random
from collections import Counter, defaultdict
from types import SimpleNamespace

import pytest

from hvd_gossip.comm.collectives import step_requests, surviving_join
from hvd_gossip.comm.collectives.step_requests import StepRequests
from hvd_gossip.comm.collectives.surviving_join import SurvivingJoin
from hvd_gossip.comm.runtime import communicators, stall, tree
from hvd_gossip.comm.runtime.stall import StallReporter, Waiting

N = 1008
ROUNDS = 2 * N.bit_length() + 2
"""Enough for a notice to cross the tree."""


class Comm:
    def __init__(self, rank):
        self.rank = rank

    def Get_rank(self):
        return self.rank

    def Get_size(self):
        return N


def ranks_of(rank):
    return SimpleNamespace(comm=Comm(rank), rank=rank, size=N, calls=0)


@pytest.fixture
def sent(monkeypatch):
    """For each rank, how many notices it has sent to each other one."""
    counts, inboxes = defaultdict(Counter), defaultdict(list)

    def send(comm, ranks, kind, value):
        for rank in ranks:
            counts[comm.rank][rank] += 1
            inboxes[rank, kind].append((comm.rank, value))

    for module in (communicators, step_requests, surviving_join):
        monkeypatch.setattr(module, "send_notice", send)
        monkeypatch.setattr(module, "receive_notices", lambda comm, kind: inboxes.pop((comm.rank, kind), []))
    monkeypatch.setattr(step_requests, "PATIENCE_SECONDS", 1e9)
    return counts


def check_costs(sent, messages):
    assert max(map(len, sent.values())) <= 3
    assert max(receivers.total() for receivers in sent.values()) <= messages


@pytest.mark.parametrize("late", [[0], [700], [3, 4, 500], list(range(0, N, 7))], ids=len)
def test_every_waiting_rank_names_late_ranks_only(sent, late):
    reporters = {rank: StallReporter(Comm(rank)) for rank in range(N) if rank not in late}
    contexts = [r.context("sum", lambda: 5, lambda: Waiting(None, "in a sum")) for r in reporters.values()]
    for context in contexts:
        context.announce()
    for context in contexts * ROUNDS:
        context.operation.relay()
    for reporter in reporters.values():
        assert set() < set(reporter.missing("sum", 5, None)) <= set(late)
    check_costs(sent, 3 * (1 + stall.MAX_RELAYS))


def serve(requests, counts, rank):
    for _, step in requests[rank].requested_steps():
        while counts[rank] < step:
            counts[rank] += 1
            requests[rank].announce_step(0, counts[rank])


@pytest.mark.parametrize("training", [1, 30, N - 1])
def test_steps_reach_every_rank_that_has_joined(sent, training):
    requests = [StepRequests(ranks_of(rank)) for rank in range(N)]
    trainers = set(random.Random(0).sample(range(N), training))
    joined = [rank for rank in range(N) if rank not in trainers]
    counts = [0] * N
    for rank in joined:
        requests[rank].announce_join()
    for step in (1, 2):
        for rank in trainers:
            requests[rank].announce_step(0, step)
            requests[rank].look()
        for rank in joined * ROUNDS:
            serve(requests, counts, rank)
        assert {counts[rank] for rank in joined} == {step}
    # Each neighbor gets the join, the steps so far, and each of the two steps.
    check_costs(sent, 3 * 4)


def test_a_rank_whose_neighbors_are_silent_asks_few_others(sent, monkeypatch):
    monkeypatch.setattr(step_requests, "PATIENCE_SECONDS", -1)
    joined, training = StepRequests(ranks_of(500)), StepRequests(ranks_of(508))
    joined.announce_join()
    assert not any(joined.requested_steps() for _ in range(100))
    training.announce_step(0, 1)
    assert joined.requested_steps() == [(0, 1)]
    assert sent[500].total() <= 3 + 2 * N.bit_length()


@pytest.mark.parametrize("skipping", [N - 1, N])
def test_ranks_that_have_skipped_steps_learn_the_last_one_before_they_go_on(sent, skipping):
    requests = [StepRequests(ranks_of(rank)) for rank in range(N)]
    counts = [1] * N
    counts[900] = 2
    waiting = set(sorted(range(N), key=lambda rank: rank == 900)[:skipping])
    for rank in range(N):
        requests[rank].announce_step(0, counts[rank])
        requests[rank].is_final = rank not in waiting
        if rank in waiting:
            requests[rank].announce_join()
    for rank in list(range(N)) * 2 * ROUNDS:
        if rank not in waiting:
            requests[rank].look()
        elif requests[rank].serve_until_final(lambda rank=rank: serve(requests, counts, rank)):
            waiting.remove(rank)
            requests[rank].is_final = True
            assert counts[rank] == 2
    assert not waiting
    check_costs(sent, 3 * 5)


def test_with_fault_tolerance_all_ranks_learn_when_the_last_one_has_joined(sent):
    protocols = [SurvivingJoin(ranks_of(rank)) for rank in range(N)]
    last = protocols.pop(600)
    assert not any(protocol._is_needed() for protocol in protocols * ROUNDS)
    protocols.append(last)
    needed = [protocol._is_needed() for protocol in protocols * ROUNDS]
    assert all(needed[-N:])
    check_costs(sent, 3 * 3)


@pytest.mark.parametrize("n", [1, 2, 7, 10_000])
def test_the_tree_connects_all_ranks(n):
    edges = {(rank, other) for rank in range(n) for other in tree.neighbors_of(rank, n)}
    assert edges == {(other, rank) for rank, other in edges}
    assert {max(edge) for edge in edges} == set(range(1, n)) and len(edges) == 2 * (n - 1)
