"""A communicator is freed only when nothing is under way on it on any rank."""

import math

import numpy as np
import pytest
from mpi4py import MPI

from hvd_gossip.comm.runtime import communicators, stall
from hvd_gossip.comm.runtime.communicators import Communicators, finish_sweeps, send_notice, start_allreduce
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.graphs import ring

pytestmark = pytest.mark.prefers_four_ranks

RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
needs_others = pytest.mark.skipif(SIZE == 1, reason="needs another rank")


@pytest.fixture
def owner():
    return Communicators(MPI.COMM_WORLD.Dup())


def close(owner):
    owner.close()
    finish_sweeps()


def test_an_open_allreduce_is_completed_first(owner):
    comm, values = owner.duplicate(), np.ones(3)
    request = start_allreduce(comm, values, MPI.SUM)
    close(owner)
    assert not request and not comm
    assert values.tolist() == [SIZE] * 3


def test_notices_that_nobody_has_asked_for_are_received_first(owner):
    comm = owner.duplicate()
    usage = communicators._usage_of(comm)
    # MPI completes the send of a long one only when it is received.
    for value in ("short", bytes(1 << 20)):
        send_notice(comm, range(SIZE), "kind", value)
    close(owner)
    assert not comm
    assert sorted(sender for sender, _ in usage.inbox["kind"]) == sorted([*range(SIZE)] * 2)


def test_only_what_all_ranks_have_retired_is_swept(owner):
    by_all, by_one, by_none = (owner.duplicate() for _ in range(3))
    communicators.retire(by_all)
    if RANK == 0:
        communicators.retire(by_one)
    owner.start_sweep()
    finish_sweeps()
    assert [bool(by_all), bool(by_one), bool(by_none)] == [False, SIZE > 1, True]
    close(owner)
    assert not by_one and not by_none


@needs_others
def test_a_communicator_is_kept_if_a_collective_on_it_cannot_end(owner):
    uneven, other = owner.duplicate(), owner.duplicate()
    if RANK == 0:
        request = start_allreduce(uneven, np.ones(1), MPI.SUM)
    close(owner)
    assert uneven and not other
    if RANK != 0:
        request = start_allreduce(uneven, np.ones(1), MPI.SUM)
    request.Wait()


def test_nothing_is_freed_after_a_wait_was_interrupted_on_one_rank():
    def interrupt_later(polls=iter([False, None])):  # noqa: B008
        if next(polls) is None:
            raise KeyboardInterrupt

    with World() as ranks:
        graph = DistGraphs(ranks)[ring(SIZE)]
        if RANK == 0:
            with pytest.raises(KeyboardInterrupt):
                stall.wait(interrupt_later)
    assert ranks.comm and graph


def test_graphs_that_are_built_after_an_interrupted_wait_are_freed():
    with World() as ranks, DistGraphs(ranks) as graphs:
        communicators.abandon_all()
        graph = graphs[ring(SIZE)]
    assert not graph


@needs_others
def test_a_rank_that_comes_early_goes_on_and_keeps_answering(monkeypatch):
    class Service:
        has_left = is_freed = False

        def leave(self):
            self.has_left = True

        def is_idle(self):
            return True

        def free(self):
            self.is_freed = True

    owner, service = Communicators(comm := MPI.COMM_WORLD.Dup()), Service()
    monkeypatch.setattr(communicators, "SWEEP_SECONDS", 0.0)
    for rank in range(SIZE):
        if rank == RANK:
            owner.retire_service(service)
            close(owner)
            when_it_left = (service.has_left, service.is_freed)
        MPI.COMM_WORLD.Barrier()
    monkeypatch.setattr(communicators, "SWEEP_SECONDS", math.inf)
    finish_sweeps(MPI.COMM_WORLD)
    assert when_it_left == (True, False)
    assert service.is_freed and not comm


def test_retired_communicators_do_not_pile_up(owner):
    made = []
    for _ in range(5 * communicators.SWEPT_EVERY):
        made.append(owner.duplicate())
        communicators.retire(made[-1])
    assert sum(map(bool, made)) <= communicators.SWEPT_EVERY
    close(owner)
