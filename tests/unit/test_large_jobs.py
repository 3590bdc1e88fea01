"""What late ranks and `join` cost in a job of 1,008 ranks, counted on a network in memory."""

import random
from collections import Counter, defaultdict
from types import SimpleNamespace

import pytest

from hvd_gossip.comm.collectives import step_requests
from hvd_gossip.comm.collectives.step_requests import StepRequests
from hvd_gossip.comm.runtime import communicators, stall, tree
from hvd_gossip.comm.runtime.stall import StallReporter, Waiting

N = 1008
ROUNDS = 2 * N.bit_length() + 2
"""Enough for a notice to cross the tree."""


class Comm:
    def __init__(self, rank, size=N):
        self.rank = rank
        self.size = size

    def Get_rank(self):
        return self.rank

    def Get_size(self):
        return self.size


def ranks_of(rank):
    return SimpleNamespace(comm=Comm(rank), rank=rank, size=N, calls=0)


def requests_of(rank):
    return StepRequests(ranks_of(rank), tells_calls=True)


@pytest.fixture
def sent(monkeypatch):
    """For each rank, how many notices it has sent to each other one."""
    counts, inboxes = defaultdict(Counter), defaultdict(list)

    def send(comm, ranks, kind, value):
        for rank in ranks:
            counts[comm.rank][rank] += 1
            inboxes[rank, comm.size, kind].append((comm.rank, value))

    for module in (communicators, step_requests):
        monkeypatch.setattr(module, "send_notice", send)
        monkeypatch.setattr(module, "receive_notices", lambda comm, kind: inboxes.pop((comm.rank, comm.size, kind), []))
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


@pytest.mark.sampled(2)
@pytest.mark.parametrize("training", [1, 30, N - 1])
def test_steps_reach_every_rank_that_has_joined(sent, training):
    requests = [requests_of(rank) for rank in range(N)]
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
    joined, training = requests_of(500), requests_of(508)
    joined.announce_join()
    assert not any(joined.requested_steps() for _ in range(100))
    questions = sent[500].total()
    assert questions <= 3 + 2 * N.bit_length()
    training.announce_step(0, 1)
    assert joined.requested_steps() == [(0, 1)]
    # Only its neighbors are told of the step.
    assert sent[500].total() == questions + 3


@pytest.mark.parametrize("skipping", [N - 1, N])
def test_ranks_that_have_skipped_steps_learn_the_last_one_before_they_go_on(sent, skipping):
    requests = [requests_of(rank) for rank in range(N)]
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
            continue
        serve(requests, counts, rank)
        if requests[rank].is_done():
            waiting.remove(rank)
            requests[rank].is_final = True
            assert counts[rank] == 2
    assert not waiting
    check_costs(sent, 3 * 5)


def test_all_ranks_learn_when_the_last_one_has_joined(sent):
    requests = [requests_of(rank) for rank in range(N)]
    last = requests.pop(600)
    for joined in requests:
        joined.announce_join()
    assert not any(joined.has_work() for joined in requests * ROUNDS)
    last.announce_join()
    requests.append(last)
    for joined in requests * ROUNDS:
        joined.look()
    assert all(joined.is_done() for joined in requests)
    check_costs(sent, 3 * 3)


def test_a_step_and_then_a_call_reach_every_rank_after_a_recovery(sent):
    ranks = [ranks_of(rank) for rank in range(N)]
    requests = [StepRequests(own, tells_calls=True) for own in ranks]
    for joined in requests[:-1]:
        joined.announce_join()
    del ranks[0], requests[0]
    for rank, own in enumerate(ranks):
        vars(own).update(comm=Comm(rank, N - 1), rank=rank, size=N - 1)
    requests[-1].announce_step(0, 1)
    ranks[-1].calls += 1
    for other in requests * ROUNDS:
        other.look()
    for joined in requests[:-1]:
        assert not joined.is_done()
        assert joined.requested_steps() == [(0, 1)]
        assert joined.is_done()


@pytest.mark.parametrize("is_told", [False, True])
def test_an_untaken_step_is_binding_once_a_rank_has_been_told_of_it(sent, is_told):
    joined = requests_of(1)
    training = requests_of(0)
    joined.announce_join()
    with training.tentative_step(0, 1):
        training.announce_step(0, 1)
        if is_told:
            training.look()
    training.forget_untaken({0: 0})
    training.announce_join()
    assert training.requested_steps() == joined.requested_steps() == [(0, 1)] * is_told


@pytest.mark.parametrize("n", [1, 2, 7, 10_000])
def test_the_tree_connects_all_ranks(n):
    edges = {(rank, other) for rank in range(n) for other in tree.neighbors_of(rank, n)}
    assert edges == {(other, rank) for rank, other in edges}
    assert {max(edge) for edge in edges} == set(range(1, n)) and len(edges) == 2 * (n - 1)
