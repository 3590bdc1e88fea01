"""Ranks with uneven shards begin their epochs in different steps, and still average with one matrix."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from mean_scripts import pretend_nodes
from pretended_gpu import Streams, strict_groups

from hvd_gossip import graphs, torch as hvd
from hvd_gossip.comm.collectives import process_set
from hvd_gossip.comm.collectives.epoch_votes import EpochVotes
from hvd_gossip.comm.runtime import world as worlds
from hvd_gossip.graphs.families.grouped import GroupedSchedule

pytestmark = [pytest.mark.filterwarnings("ignore:.*Ada needs at least 4 replicas"), pytest.mark.prefers_four_ranks]
EPOCHS = 3
ADA = "ada:k0=dense,over=2"
SHARDS = [[2, 3, 3, 3], [3, 1, 4, 0], [2, 2, 2, 2]]
"""The batches of each rank in an epoch."""


def own_schedule(n):
    """Return a schedule that declares nothing, and whose weights change on two replicas too."""
    by_epoch = [graphs.schedule(spec, n) for spec in ("complete", "ring:weights=lazy", "one_peer_exponential")]
    return graphs.FunctionSchedule("own", n, lambda round, epoch: by_epoch[epoch](round))


def gradient(rank, batch):
    return float(rank**2 + 1 + batch)


def shards_of(shards):
    return [shards[rank % len(shards)] for rank in range(hvd.size())]


class Point(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.x = torch.nn.Parameter(torch.zeros(16, dtype=torch.float64))

    def forward(self, slope):
        return slope * self.x.sum()


def distributed(graph, overlaps=False, **options):
    model = Point()
    plain = torch.optim.SGD(model.parameters(), lr=1.0)
    return model, hvd.DistributedOptimizer(plain, graph=graph, overlap=model if overlaps else None, **options)


def step(model, optimizer, batch):
    optimizer.zero_grad()
    model(gradient(hvd.rank(), batch)).backward()
    optimizer.step()


def train(model, optimizer, shards, before_epoch=None):
    """Train as the manual says, with a single join."""
    batches = shards[hvd.rank()]
    for epoch in range(EPOCHS):
        (before_epoch or optimizer.set_epoch)(epoch)
        for index in range(batches):
            step(model, optimizer, epoch * batches + index)
    hvd.join()


def check(model, schedule, shards, order="atc", pauses=False):
    """Compare with D-PSGD on the graphs of the longest shard's epochs. With `pauses`, short shards wait for it."""
    longest = max(shards)
    x = np.zeros(len(shards))
    for round in range(EPOCHS * longest):
        epoch, index = divmod(round, longest)
        g = np.zeros(len(shards))
        for rank, batches in enumerate(shards):
            if pauses and index < batches:
                g[rank] = gradient(rank, epoch * batches + index)
            elif not pauses and round < EPOCHS * batches:
                g[rank] = gradient(rank, round)
        matrix = schedule(round, epoch).matrix()
        x = matrix @ (x - g) if order == "atc" else matrix @ x - g
    torch.testing.assert_close(model.x.detach(), torch.full_like(model.x, x[hvd.rank()]))


@pytest.mark.sampled(10)
@pytest.mark.parametrize("shards", SHARDS, ids=str)
@pytest.mark.parametrize("path", ["shared", "messages", "gloo"])
@pytest.mark.parametrize(("order", "overlaps"), [("atc", False), ("atc", True), ("awc", True)])
def test_the_graph_follows_the_longest_shard(here, monkeypatch, shards, path, order, overlaps):
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", str(int(path == "shared")))
    hvd.init()
    shards = shards_of(shards)
    transport = "gloo" if path == "gloo" else "mpi"
    for schedule in (graphs.schedule(ADA, here.size), own_schedule(here.size)):
        model, optimizer = distributed(schedule, overlaps, algorithm=f"dpsgd:order={order}", transport=transport)
        train(model, optimizer, shards)
        check(model, schedule, shards, order)


@pytest.mark.ranks(2, 4, 6, 8, reason="groups of two")
def test_groups_follow_it_too(here):
    hvd.init()
    schedule = own_schedule(here.size // 2)
    model, optimizer = distributed(schedule, group_size=2)
    train(model, optimizer, shards_of(SHARDS[1]))
    check(model, GroupedSchedule(schedule, [2] * schedule.n), shards_of(SHARDS[1]))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("overlaps", [False, True])
def test_nccl_follows_it_too(here, monkeypatch, overlaps):
    pretend_nodes(monkeypatch, [rank - rank % 2 for rank in range(here.size)])
    hvd.init()
    shards = shards_of(SHARDS[1])
    streams = Streams(monkeypatch)
    with strict_groups(worlds.current(), monkeypatch, streams), streams.late(own=False, others=True):
        model, optimizer = distributed(ADA, overlaps, transport="nccl")
        batches = shards[here.rank]
        for epoch in range(EPOCHS):
            optimizer.set_epoch(epoch)
            for index in range(batches):
                model.x.grad = torch.full_like(model.x, gradient(here.rank, epoch * batches + index))
                optimizer.step()
        if overlaps:
            # Unlike a real stream, a late one would not run the last transfer of a rank that has joined.
            optimizer.zero_grad()
            for _ in range(EPOCHS * (max(shards) - batches)):
                optimizer.step()
            optimizer.gossip.engine.finish()
        hvd.join()
    check(model, graphs.schedule(ADA, here.size), shards)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options",
    [
        {"fit_to_link": True},
        {"algorithm": "adpsgd"},
        {"algorithm": "periodic_gossip:period=2"},
        {"compression": "bf16"},
    ],
    ids=str,
)
def test_other_methods_keep_the_mean(here, options):
    hvd.init()
    shards = shards_of(SHARDS[0])
    model, optimizer = distributed(ADA, **options)
    train(model, optimizer, shards)
    total = sum(gradient(rank, batch) for rank, batches in enumerate(shards) for batch in range(EPOCHS * batches))
    with hvd.averaged(model):
        torch.testing.assert_close(model.x.detach(), torch.full_like(model.x, -total / here.size), rtol=1e-6, atol=0)


def test_a_run_resumes_while_the_ranks_are_in_different_epochs(here):
    """There is no join, since all ranks take the same number of steps."""
    hvd.init()
    batches = 2 + here.rank % 2

    def run(steps, saved=None):
        model, optimizer = distributed(own_schedule(here.size))
        if saved:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        for batch in steps:
            if batch % batches == 0:
                optimizer.set_epoch(batch // batches)
            step(model, optimizer, batch)
        return copy.deepcopy([model.state_dict(), optimizer.state_dict()])

    assert torch.equal(run(range(5, 6), run(range(5)))[0]["x"], run(range(6))[0]["x"])


@pytest.mark.ranks(2, 4, reason="one rank is ahead of another")
def test_a_rank_waits_for_no_vote_within_an_epoch(here):
    votes = EpochVotes(here)
    assert votes.vote(0, is_idle=False) == 0
    if here.rank == 0:
        assert [votes.vote(0, is_idle=False) for _ in range(3)] == [0] * 3
    here.barrier()
    if here.rank > 0:
        assert [votes.vote(here.rank, is_idle=False) for _ in range(3)] == [0] * 3
    assert votes.vote(here.rank, is_idle=here.rank == 0) == 1


@pytest.mark.sampled(3)
@pytest.mark.parametrize("graph", ["ring", "random_ring", "ada:k0=dense,by=round,over=4"])
def test_graphs_that_ignore_the_epoch_need_no_votes(here, monkeypatch, graph):
    monkeypatch.delattr(EpochVotes, "vote")
    hvd.init()
    model, optimizer = distributed(graph)
    train(model, optimizer, shards_of(SHARDS[0]))
    check(model, graphs.schedule(graph, here.size), shards_of(SHARDS[0]))


@pytest.mark.sampled(6, shift=1)
@pytest.mark.parametrize("shards", SHARDS, ids=str)
@pytest.mark.parametrize("has_thread", [True, False])
@pytest.mark.parametrize(("order", "overlaps"), [("atc", False), ("atc", True), ("awc", True)])
def test_set_graph_takes_the_steps_that_others_have_left(here, monkeypatch, shards, has_thread, order, overlaps):
    monkeypatch.setattr(process_set, "is_allowed", lambda: has_thread)
    hvd.shutdown()
    hvd.init()
    shards = shards_of(shards)
    specs = ["complete", "ring:weights=lazy", "one_peer_exponential"]
    model, optimizer = distributed("ring", overlaps, algorithm=f"dpsgd:order={order}")
    train(model, optimizer, shards, lambda epoch: optimizer.set_graph(specs[epoch]))
    check(model, own_schedule(here.size), shards, order, pauses=True)
    hvd.shutdown()


@pytest.mark.ranks(2, 4, reason="one rank joins")
def test_set_graph_needs_a_rank_that_has_joined_too(here):
    hvd.init()
    model, optimizer = distributed("ring")
    step(model, optimizer, 0)

    def finish():
        if here.rank:
            optimizer.set_graph("complete")
        hvd.join()
        hvd.consensus_distance(model)

    with pytest.raises(ValueError, match=r"different operations.*call optimizer\.set_graph"):
        finish()
