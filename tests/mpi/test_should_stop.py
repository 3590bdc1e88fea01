"""`hvd.should_stop` tells all ranks of a signal that one of them has received."""

import itertools
import signal

import pytest
import torch
from mpi4py import MPI

import hvd_gossip.torch as hvd
from hvd_gossip.utils import signals

COMM = MPI.COMM_WORLD.Dup()
LAST = COMM.size - 1
pytestmark = pytest.mark.usefixtures("initialized")


@pytest.fixture(autouse=True)
def _four_steps_per_vote(monkeypatch):
    monkeypatch.setattr(signals.VoteSchedule, "milliseconds", lambda self: 250)


def make_step(**options):
    model = torch.nn.Linear(3, 1)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), **options)

    def step():
        optimizer.zero_grad()
        model(torch.eye(3)).square().mean().backward()
        optimizer.step()

    return step


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM])
def test_all_ranks_stop_in_the_same_step_within_two_votes(number):
    step = make_step()
    answers = [hvd.should_stop()]
    for index in range(1, 20):
        step()
        if (COMM.rank, index) == (LAST, 7):
            signal.raise_signal(number)
        answers.append(hvd.should_stop())
    # The votes begin after steps 1, 2, 6 and 10, and that one is read after step 14.
    assert answers == [False] * 14 + [True] * 6
    hvd.shutdown()
    assert signal.getsignal(number) == signal.SIG_DFL


def test_a_rank_does_not_wait_for_one_that_is_less_than_a_vote_behind():
    for _ in range(3):
        hvd.should_stop()
    if COMM.rank:
        COMM.recv(source=COMM.rank - 1)
    assert not any(hvd.should_stop() for _ in range(7))
    if COMM.rank < LAST:
        COMM.send(None, COMM.rank + 1)


@pytest.mark.parametrize("signaled", [0, LAST], ids=["joined", "training"])
@pytest.mark.parametrize("options", [{}, {"algorithm": "adpsgd", "graph": "random_ring"}], ids=["default", "adpsgd"])
def test_ranks_with_uneven_shards_agree_after_join(options, signaled):
    step = make_step(**options)
    hvd.should_stop()
    answers = []
    for epoch in range(3):
        for batch in range(2 + epoch + 7 * COMM.rank):
            step()
            if (COMM.rank, epoch, batch) == (signaled, 2, 1):
                signal.raise_signal(signal.SIGUSR1)
            if hvd.should_stop():
                break
        hvd.join()
        answers.append(hvd.should_stop())
    assert answers == [False, False, True]


def test_a_rank_stops_while_the_others_have_joined():
    step = make_step()
    hvd.should_stop()
    for index in itertools.count() if COMM.rank == LAST else ():
        step()
        if index == 9:
            signal.raise_signal(signal.SIGUSR1)
        if hvd.should_stop():
            assert index == 13
            break
    hvd.join()
    assert hvd.should_stop()
