"""Ranks that ask for different things, or one of which errs alone: an error on every rank, and nothing is sent."""

from __future__ import annotations

import time
from functools import partial

import pytest
import torch
from stragglers import straggler

from hvd_gossip import torch as hvd
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import stall
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.graphs import MatrixTopology, schedule

from .test_optimizer import OPTIMIZERS, model

pytestmark = pytest.mark.prefers_four_ranks


def last(here) -> bool:
    return here.rank == here.size - 1 > 0


def refused(here, call, message: str) -> None:
    """A call is refused on every rank alike, and the ranks are still together."""
    with pytest.raises(ValueError, match=message) as caught:
        call()
    assert caught.value.is_collective
    assert len(set(here.comm.allgather(str(caught.value)))) == 1
    x = torch.full((3,), float(here.rank))
    mean = (here.size - 1) / 2
    assert hvd.neighbor_allreduce(x, graph="complete").sub(mean).abs().max() < 1e-6


WAYS = {
    "graph": lambda x: hvd.neighbor_allreduce(x, graph="ring"),
    "in place": lambda x: hvd.neighbor_allreduce_(x, graph="ring"),
    "nonblocking": lambda x: hvd.synchronize(hvd.neighbor_allreduce_nonblocking(x, graph="ring")),
    "edges": lambda x: hvd.neighbor_allreduce(x, self_weight=1.0, src_weights={}, dst_weights={}),
    "gather": lambda x: hvd.neighbor_allgather(x, graph="ring"),
    "gather nonblocking": lambda x: hvd.synchronize(hvd.neighbor_allgather_nonblocking(x, graph="ring")),
    "allreduce": lambda x: hvd.allreduce(x),
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    "odd", [torch.ones(2, 3, dtype=torch.float64), torch.ones(2, 4), torch.ones(2, 3, 1), torch.ones(2, 3).bfloat16()]
)
def test_dtypes_and_shapes_that_differ(here, way, odd):
    if here.size == 1:
        pytest.skip("one rank agrees with itself")
    x = odd if last(here) else torch.ones(2, 3)
    refused(here, lambda: WAYS[way](x), "ranks called different operations: rank 0 called .*float32.* rank")


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("odd", [None, "x", torch.ones(2, 3).to_sparse(), torch.ones(2, 3, device="meta")])
def test_a_rank_that_errs_alone(here, way, odd):
    if here.size == 1:
        pytest.skip("one rank errs alone always")
    x = odd if last(here) else torch.ones(2, 3)
    refused(here, lambda: WAYS[way](x), rf"Expected a .*\(on rank {here.size - 1}\)")


@pytest.mark.parametrize("way", WAYS)
def test_all_operations_fail_with_horovods_error(here, way):
    with pytest.raises(hvd.HorovodInternalError, match="Expected a tensor"):
        WAYS[way](None)


def test_operations_and_graphs_that_differ_are_told_each_time(here):
    if here.size == 1:
        pytest.skip("one rank agrees with itself")
    x = torch.ones(3)
    for graph in ("ring", "exponential", "complete"):
        hvd.neighbor_allreduce(x, graph=graph)  # all of them are known from here on
    graph = "exponential" if last(here) else "ring"
    refused(
        here, lambda: hvd.neighbor_allreduce(x, graph=graph), "graph 'ring', but rank . called .*graph 'exponential'"
    )
    refused(
        here, lambda: hvd.neighbor_allgather(x, graph=graph), "graph 'ring', but rank . called .*graph 'exponential'"
    )
    one = hvd.neighbor_allgather if last(here) else hvd.neighbor_allreduce
    refused(here, lambda: one(x, graph="ring"), "rank 0 called neighbor_allreduce .* called neighbor_allgather")
    options = {"self_weight": 1.0, "src_weights": {}, "dst_weights": {}} if last(here) else {"graph": "ring"}
    refused(here, lambda: hvd.neighbor_allreduce(x, **options), "graph 'ring', but rank . called .*dynamic edges")
    weights = [
        [1 - (here.size - 1) * w if i == j else w for j in range(here.size)]
        for w in (0.1, 0.2)
        for i in range(here.size)
    ]
    own = MatrixTopology("own", weights[here.size :] if last(here) else weights[: here.size])
    refused(here, lambda: hvd.neighbor_allreduce(x, graph=own), "edges or weights of the graph differ")
    refused(here, lambda: hvd.neighbor_allreduce(x, graph=own, name="x"), "edges or weights of the graph differ")
    refused(here, lambda: hvd.set_topology(own), "the graph differs between ranks")


def test_pairs_that_disagree(here):
    other = here.rank ^ 1
    if other >= here.size:
        pytest.skip("this rank has no partner")
    x = torch.ones(3, dtype=torch.float64 if here.rank % 2 else torch.float32)
    with pytest.raises(ValueError, match="two ranks called different operations: this rank called"):
        hvd.pair_gossip(x, other)
    with pytest.raises(ValueError, match="Expected a"):
        hvd.pair_gossip(None if here.rank % 2 else torch.ones(3), other)
    with pytest.raises(ValueError, match="self_weight must be .* but got nan"):
        hvd.synchronize(hvd.pair_gossip_nonblocking(torch.ones(3), other, float("nan") if here.rank % 2 else 0.5))
    assert torch.equal(hvd.pair_gossip(torch.ones(3), other), torch.ones(3))


@pytest.mark.parametrize(
    ("odd", "message"),
    [
        ({"algorithm": "allreduce", "allreduce_backend": "mpi"}, "algorithm differs between ranks: rank 0 has auto"),
        ({"algorithm": "dpsgd:order=awc"}, "algorithm differs between ranks"),
        ({"algorithm": "d2", "graph": "ring:weights=lazy"}, "algorithm differs between ranks"),
        ({"compression": hvd.Compression.bf16}, "compression differs between ranks: rank 0 has None"),
        ({"group_size": 1}, "group_size differs between ranks: rank 0 has None"),
        ({"overlap": True}, "overlap differs between ranks: rank 0 has False"),
        ({"graph": "complete"}, "the graph differs between ranks: rank 0 has star"),
        ({"backward_passes_per_step": 0}, "expected an integer of at least 1"),
    ],
)
@pytest.mark.filterwarnings("ignore:graph 'star'")
def test_options_of_the_optimizer_that_differ(here, odd, message):
    if here.size == 1:
        pytest.skip("one rank agrees with itself")
    module = model()
    options = {"graph": "star", **(odd if last(here) else {})}
    if options.get("overlap"):
        options["overlap"] = module
    sgd = OPTIMIZERS["sgd"](module.parameters())
    refused(here, lambda: hvd.DistributedOptimizer(sgd, module.named_parameters(), **options), message)


def test_models_roots_and_graphs_that_differ(here):
    if here.size == 1:
        pytest.skip("one rank agrees with itself")
    odd = torch.nn.Linear(2, 3 if last(here) else 4)
    refused(here, lambda: hvd.consensus_distance(odd), "rank 0 called hvd.consensus_distance of a model")
    refused(here, lambda: hvd.consensus_distance(None if last(here) else odd), "must be a torch.nn.Module")
    refused(here, lambda: hvd.averaged("x" if last(here) else odd).__enter__(), "must be a torch.nn.Module")
    refused(here, lambda: hvd.broadcast_object(1, here.size if last(here) else 0), "root_rank must be between")
    refused(here, lambda: hvd.broadcast_object(1, int(last(here))), "hvd.broadcast_object from root_rank = 0, but rank")
    refused(
        here, lambda: hvd.broadcast_parameters(3 if last(here) else odd.state_dict()), "params must be .* but got int"
    )
    refused(here, lambda: hvd.set_topology("rng" if last(here) else "ring"), "did you mean 'ring'")


def test_a_rank_that_does_not_come_is_named(here, monkeypatch, caplog):
    """Also where others wait too, in an operation, for a communicator, and between neighbors that send messages."""
    if here.size == 1:
        pytest.skip("one rank waits for nobody")
    find_missing = stall.StallReporter.missing

    def missing_once_all_have_announced(*arguments):
        while len(ranks := find_missing(*arguments)) != 1 or ranks[0] != here.size - 1:
            time.sleep(0.01)
        return ranks

    monkeypatch.setattr(stall, "STALL_CHECK_TIME_SECONDS", 0.2)
    missing, others = f"rank {here.size - 1}", not last(here)
    hvd.neighbor_allreduce(torch.ones(2), graph="ring")
    mixer = NeighborMixer(here, schedule("complete", here.size), shared_memory=False)
    for act, text in (
        (lambda: hvd.neighbor_allgather(torch.ones(2), graph="ring"), "to begin neighbor_allgather of"),
        (lambda: hvd.consensus_distance(torch.nn.Linear(1, 1)), "to begin hvd.consensus_distance of"),
        (lambda: here.check_same("the seed", 3), "to compare the seed"),
        (lambda: mixer.mix([torch.ones(5)]), "in round 7 of graph 'complete'"),
    ):
        mixer.set_round(7, 0)
        mixer.mix([torch.ones(3)])
        mixer.set_round(7, 0)
        here.comm.Barrier()
        caplog.clear()
        with monkeypatch.context() as patch, straggler(here.size - 1, stall, "report"):
            if others:
                patch.setattr(stall.StallReporter, "missing", missing_once_all_have_announced)
            act()
        told = caplog.text
        assert (f"for {missing} {text}" in told) == others, told


def test_who_waits_too_is_not_named(here):
    others = [rank for rank in range(here.size) if rank != here.rank]
    waiting_for = here.stall_reporter.context("test", lambda: 1, lambda: Waiting(others, "to come"))
    if not last(here):
        waiting_for.announce()
    here.comm.Barrier()
    expected = f"rank {here.size - 1} to come"
    while not last(here) and here.size > 1 and waiting_for.describe(None) != expected:
        time.sleep(0.01)
    if here.size > 1 and not last(here):
        assert waiting_for.describe(None) == expected
    assert waiting_for.describe(3) == "rank 3 to come"
    here.comm.Barrier()


@pytest.mark.ranks(4, reason="two groups of two ranks show it")
def test_a_report_about_a_group_names_ranks_of_the_whole_job(here):
    peers = here.split(here.rank % 2)
    for ranks in ([1 - peers.rank], None):
        waiting_for = peers.stall_reporter.context("test", lambda: 1, partial(Waiting, ranks, "to come"))
        assert waiting_for.describe(None) == f"rank {here.rank ^ 2} to come"


def test_checks_of_different_kinds_name_each_other(here):
    if here.size > 1:
        with pytest.raises(
            ValueError, match="rank 0 is about to compare the seed, but rank 1 is about to reach a barrier"
        ):
            if here.rank:
                here.barrier()
            else:
                here.check_same("the seed", 0)
    assert here.allreduce_sum(range(6), "add") == [number * here.size for number in range(6)]
