"""Ranks that have no more data call join(), and the replicas of the others go on averaging with theirs."""

from __future__ import annotations

import copy
import random

import pytest
import torch
from extending import SINGLE_NEIGHBORS, registered

from hvd_gossip import torch as hvd
from hvd_gossip.comm.collectives import process_set
from hvd_gossip.comm.collectives.coordinator import Coordinator
from hvd_gossip.comm.collectives.step_requests import StepRequests

pytestmark = pytest.mark.some_on_four_ranks

GRAPHS = ["ring", "complete", "one_peer_exponential"]


def trained(here, batches: list[int], joins: bool, **options) -> tuple[torch.Tensor, int, int]:
    """Train on as many batches as this rank has; then join, or go on without gradients as long as others have some.

    Returns:
        The parameters, the number of steps, and the last rank that has joined.
    """
    x = torch.nn.Parameter(torch.full((5,), float(here.rank)))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([x], lr=0.1, momentum=0.9), **options)
    for step in range(batches[here.rank] if joins else max(batches)):
        optimizer.zero_grad()
        if step < batches[here.rank]:
            (x * (here.rank + 1)).sum().backward()
        optimizer.step()
    last = hvd.join() if joins else 0
    return x.detach().clone(), optimizer.gossip.step_count, last


@pytest.mark.sampled(7)
@pytest.mark.parametrize("batches", [[5, 9, 7, 2], [6, 0, 1, 1], [3, 3, 3, 3]])
@pytest.mark.parametrize("graph", GRAPHS)
def test_the_result_is_that_of_steps_without_gradients(here, graph, batches):
    hvd.init()
    expected, steps, _ = trained(here, batches[: here.size], False, graph=graph)
    for _ in range(2):
        x, count, last = trained(here, batches[: here.size], True, graph=graph)
        assert batches[last] == max(batches[: here.size])
        assert count == steps == max(batches[: here.size])
        assert torch.equal(x, expected)


@pytest.mark.parametrize("options", SINGLE_NEIGHBORS, ids=str)
def test_ranks_that_have_joined_send_single_messages(here, options):
    hvd.init()
    batches = [5, 9, 7, 2][: here.size]
    with registered():
        assert torch.equal(trained(here, batches, True, **options)[0], trained(here, batches, False, **options)[0])


@pytest.mark.sampled(6)
@pytest.mark.parametrize("has_thread", [True, False])
@pytest.mark.parametrize("graph", GRAPHS)
def test_requests_may_arrive_late(here, graph, has_thread, monkeypatch):
    """A rank asked for a step after others have ended it still takes part: some of its neighbors wait for it."""
    order, on_time = random.Random(here.rank), StepRequests.requested_steps
    monkeypatch.setattr(StepRequests, "requested_steps", lambda self: on_time(self) if order.random() < 0.2 else [])
    monkeypatch.setattr(process_set, "is_allowed", lambda: has_thread)
    hvd.shutdown()
    hvd.init()
    for first in range(20):
        batches = [first * (rank + 2) % 5 for rank in range(here.size)]
        assert trained(here, batches, True, graph=graph)[1] == max(batches)
    hvd.shutdown()


def test_horovod_takes_part_with_zeros(here):
    """Ranks with less data keep their models; in both cases together all ranks take the same number of steps.

    Horovod numbers operations without a name on each rank: later ones would not match otherwise.
    """
    pytest.importorskip("horovod.torch", reason="Horovod is not installed")
    hvd.init()
    upwards = [2 + rank for rank in range(here.size)]
    for batches in (upwards, upwards[::-1]):
        x, count, last = trained(here, batches, True, algorithm="allreduce")
        assert (count, batches[last]) == (batches[here.rank], max(batches))
        assert x.isfinite().all()


@pytest.mark.parametrize("options", [{"algorithm": "allreduce"}, {"graph": "ring"}], ids=["horovod", "gossip"])
def test_the_rank_with_the_most_batches_is_the_last_whatever_the_clocks_say(here, monkeypatch, options):
    """A rank may lose its core inside of `join`, so that it seems to have come later than it has."""
    if "algorithm" in options:
        pytest.importorskip("horovod.torch", reason="Horovod is not installed")
    submitted = Coordinator._submitted

    def with_misleading_clock(self):
        found = submitted(self)
        return found._replace(joined=found.joined and (found.joined[0], float(here.rank)))

    monkeypatch.setattr(Coordinator, "_submitted", with_misleading_clock)
    hvd.init()
    _, _, last = trained(here, [2 + rank for rank in range(here.size)], True, **options)
    assert last == here.size - 1


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options",
    [{}, {"compression": "int4"}, *({"algorithm": "allreduce", "allreduce_backend": name} for name in ("mpi", "gloo"))],
    ids=str,
)
def test_an_allreduce_without_horovod_takes_part_with_zeros(here, options):
    hvd.init()
    batches = [5, 9, 7, 2][: here.size]
    expected, steps, _ = trained(here, batches, False, **options)
    x, count, _ = trained(here, batches, True, **options)
    assert count == steps and torch.equal(x, expected)


@pytest.fixture(params=[True, False], ids=["thread", "no thread"])
def with_and_without_thread(request, monkeypatch):
    monkeypatch.setattr(process_set, "is_allowed", lambda: request.param)
    hvd.shutdown()
    hvd.init()
    yield
    hvd.shutdown()


def take_steps(optimizer, count: int) -> list[int]:
    """Take steps, and return how many ranks have taken part with data in an allreduce after each."""
    active = []
    for _ in range(count):
        optimizer.step()
        active.append(int(hvd.allreduce(torch.ones(1), op=hvd.Sum)))
    return active


def on_a_ring():
    return hvd.DistributedOptimizer(torch.optim.SGD([torch.nn.Parameter(torch.ones(2))], lr=0.1), graph="ring")


@pytest.mark.usefixtures("with_and_without_thread")
def test_steps_and_operations_alternate(here):
    optimizer = on_a_ring()
    for batches in ([5, 0, 3, 1], [1, 2, 0, 6]):
        counts = batches[: here.size]
        expected = [sum(count > step for count in counts) for step in range(counts[here.rank])]
        before = optimizer.gossip.step_count
        assert take_steps(optimizer, counts[here.rank]) == expected
        assert counts[hvd.join()] == max(counts) == optimizer.gossip.step_count - before


@pytest.mark.usefixtures("with_and_without_thread")
def test_no_rank_is_asked_for_steps_that_a_loaded_state_has_undone(here):
    optimizer = on_a_ring()
    take_steps(optimizer, 2)
    saved = copy.deepcopy(optimizer.state_dict())
    take_steps(optimizer, 4)
    optimizer.load_state_dict(saved)
    take_steps(optimizer, 1 if here.rank == 0 else 0)
    hvd.join()
    assert optimizer.gossip.step_count == 3


@pytest.mark.ranks(2, 4, reason="one rank has to have data")
@pytest.mark.usefixtures("with_and_without_thread")
def test_a_rank_that_has_loaded_a_state_alone_may_join_at_once(here):
    earlier = on_a_ring()
    take_steps(earlier, 5)
    optimizer = on_a_ring()
    if here.rank == 0:
        optimizer.load_state_dict(earlier.state_dict())
    take_steps(optimizer, 2 if here.rank else 0)
    hvd.join()
    assert optimizer.gossip.step_count == 7
