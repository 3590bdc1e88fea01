"""Neighbor operations under BlueFog's names, against dense products, and what they refuse."""

from __future__ import annotations

import random

import networkx as nx
import numpy as np
import pytest
import torch

from hvd_gossip import torch as hvd
from hvd_gossip.graphs import ring, schedule

pytestmark = pytest.mark.prefers_four_ranks

GRAPHS = ["ring", "exponential", "complete", "star"]


def values(n: int, shape=(3, 5), dtype=torch.float64) -> torch.Tensor:
    return torch.randn(n, *shape, generator=torch.Generator().manual_seed(3), dtype=torch.float64).to(dtype)


def dense(matrix: np.ndarray, x: torch.Tensor) -> torch.Tensor:
    return torch.einsum("ij,j...->i...", torch.from_numpy(matrix), x)


@pytest.mark.filterwarnings("ignore:graph 'star'")
@pytest.mark.parametrize("graph", GRAPHS)
def test_it_is_the_dense_product_and_leaves_the_tensor_alone(here, graph):
    x = values(here.size)
    expected = dense(schedule(graph, here.size)(0, 0).matrix().toarray(), x)[here.rank]
    mine = x[here.rank].clone()
    result = hvd.neighbor_allreduce(mine, graph=graph)
    assert torch.equal(mine, x[here.rank])
    torch.testing.assert_close(result, expected, rtol=0, atol=1e-14)
    handle = hvd.neighbor_allreduce_nonblocking(mine, graph=graph)
    assert torch.equal(hvd.synchronize(handle), result)
    assert hvd.poll(handle)
    same = hvd.neighbor_allreduce_(mine, graph=graph)
    assert same is mine
    assert torch.equal(mine, result)


@pytest.mark.parametrize("shape", [(), (0,), (1,), (2, 3, 4)])
def test_any_shape_and_memory_layout(here, shape):
    x = values(here.size, shape)
    assert hvd.neighbor_allreduce(x[here.rank], graph="complete").shape == x[0].shape
    strided = values(here.size, (4, 6))[here.rank].T
    kept = strided.clone()
    assert torch.equal(
        hvd.neighbor_allreduce_(strided, graph="complete"), hvd.neighbor_allreduce(kept, graph="complete")
    )


def test_the_graph_that_was_set_is_used(here):
    hvd.set_topology("ring")
    assert hvd.load_topology().name == "ring"
    row = ring(here.size).row(here.rank)
    assert hvd.in_neighbor_ranks() == row.sources.tolist()
    assert hvd.out_neighbor_ranks() == row.destinations.tolist()
    x = values(here.size)
    torch.testing.assert_close(
        hvd.neighbor_allreduce(x[here.rank]), dense(ring(here.size).matrix().toarray(), x)[here.rank]
    )
    hvd.set_topology(nx.complete_graph(here.size))
    torch.testing.assert_close(hvd.neighbor_allreduce(x[here.rank]), x.mean(0))


def test_weights_of_the_receiver_over_the_graph(here):
    x = values(here.size)
    sources = ring(here.size).row(here.rank).sources.tolist()
    weights = {source: 0.1 * (source + 1) for source in sources}
    result = hvd.neighbor_allreduce(x[here.rank], graph="ring", self_weight=2.0, src_weights=weights)
    expected = 2.0 * x[here.rank] + sum((w * x[source] for source, w in weights.items()), torch.zeros(3, 5))
    torch.testing.assert_close(result, expected)


def test_edges_and_weights_of_both_ends_named_by_the_call(here):
    """A directed ring that changes its direction from call to call: whatever the graph."""
    x, n = values(here.size), here.size
    for call in range(6):
        step = 1 if call % 2 else -1
        to, of = (here.rank + step) % n, (here.rank - step) % n
        others = n > 1
        result = hvd.neighbor_allreduce(
            x[here.rank],
            self_weight=-1.0,
            src_weights={of: 0.5} if others else {},
            dst_weights={to: 3.0} if others else {},
        )
        expected = -x[here.rank] + (1.5 * x[of] if others else 0)
        torch.testing.assert_close(result, expected)


def test_push_sum_by_hand_finds_the_mean(here):
    """Column-stochastic weights, as methods for directed graphs use them."""
    x, n = values(here.size), here.size
    pair, destinations = torch.cat([x[here.rank].flatten(), torch.ones(1, dtype=torch.float64)]), [(here.rank + 1) % n]
    if n > 2 and here.rank == 0:
        destinations.append(2)
    sources = [] if n == 1 else sorted({(here.rank - 1) % n} | ({0} if n > 2 and here.rank == 2 else set()))
    destinations = [] if n == 1 else destinations
    share = 1 / (1 + len(destinations))
    for _ in range(200):
        pair = hvd.neighbor_allreduce(
            pair,
            self_weight=share,
            src_weights=dict.fromkeys(sources, 1.0),
            dst_weights=dict.fromkeys(destinations, share),
        )
    torch.testing.assert_close(pair[:-1] / pair[-1], x.mean(0).flatten())


def test_many_at_a_time_keep_their_order(here):
    x = values(here.size)
    handles = [hvd.neighbor_allreduce_nonblocking(x[here.rank] * k, graph=g) for k, g in enumerate(GRAPHS[:3] * 4)]
    blocking = hvd.neighbor_allreduce(x[here.rank], graph="ring")
    results = [hvd.synchronize(handle) for handle in reversed(handles)][::-1]
    for k, (result, graph) in enumerate(zip(results, GRAPHS[:3] * 4, strict=True)):
        expected = dense(schedule(graph, here.size)(0, 0).matrix().toarray(), k * x)[here.rank]
        torch.testing.assert_close(result, expected)
    torch.testing.assert_close(blocking, dense(ring(here.size).matrix().toarray(), x)[here.rank])


def test_a_gather_is_in_the_order_of_ranks_and_may_have_different_lengths(here):
    mine = torch.full((here.rank + 1, 2), here.rank, dtype=torch.int32)
    sources = ring(here.size).row(here.rank).sources.tolist()
    expected = torch.cat([torch.full((source + 1, 2), source, dtype=torch.int32) for source in sources] or [mine[:0]])
    assert torch.equal(hvd.neighbor_allgather(mine, graph="ring"), expected)
    assert torch.equal(hvd.synchronize(hvd.neighbor_allgather_nonblocking(mine, graph="ring")), expected)
    empty = hvd.neighbor_allgather(torch.zeros(0 if here.rank == 0 else 2), graph="complete")
    assert empty.shape == (2 * (here.size - 1) - (2 if here.rank else 0),)


def test_pairs_need_nobody_else(here):
    x, other = values(here.size), here.rank ^ 1
    if other >= here.size:
        pytest.skip("this rank has no partner")
    for _ in range(3 if here.rank < 2 else 1):  # the first pair meets more often than the second
        torch.testing.assert_close(hvd.pair_gossip(x[here.rank], other), (x[here.rank] + x[other]) / 2)
    result = hvd.pair_gossip(x[here.rank], other, self_weight=0.2, pair_weight=0.9)
    torch.testing.assert_close(result, 0.2 * x[here.rank] + 0.9 * x[other])
    mine = x[here.rank].clone()
    assert hvd.pair_gossip_(mine, other) is mine
    assert torch.equal(hvd.synchronize(hvd.pair_gossip_nonblocking(x[here.rank], other)), mine)


def test_a_graph_cannot_change_under_an_operation(here):
    handle = hvd.neighbor_allreduce_nonblocking(torch.ones(3), graph="ring")
    with pytest.raises(ValueError, match="1 operations are still in progress"):
        hvd.set_topology("complete")
    hvd.synchronize(handle)
    hvd.set_topology("complete")


def test_an_edge_that_one_end_does_not_name_is_told_on_every_rank(here):
    if here.size == 1:
        pytest.skip("one rank has no edges")
    with pytest.raises(ValueError, match="edge 0 -> 1 is listed by rank 0 but not by rank 1"):
        hvd.neighbor_allreduce(
            torch.ones(2), self_weight=1.0, src_weights={}, dst_weights={1: 1.0} if here.rank == 0 else {}
        )


EDGES = {"self_weight": 1.0, "src_weights": {}}


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"self_weight": 1.0}, "must be passed together"),
        ({"src_weights": {}}, "must be passed together"),
        ({"dst_weights": {}}, "also requires self_weight and src_weights"),
        ({"self_weight": 1.0, "src_weights": {99: 1.0}}, "src_weights may only contain .* but got rank 99"),
        ({**EDGES, "dst_weights": {99: 1.0}}, "dst_weights may only contain .* but got rank 99"),
        ({**EDGES, "dst_weights": 0}, "dst_weights must be a dictionary .*, or a list of ranks, but got 0"),
        ({**EDGES, "dst_weights": "01"}, "must be a dictionary that maps ranks to weights, or a list of ranks"),
        ({**EDGES, "dst_weights": [99, 99]}, "dst_weights contains rank 99 twice"),
        ({**EDGES, "dst_weights": [0.5]}, "rank in dst_weights must be an integer, but got 0.5"),
        ({**EDGES, "dst_weights": {"0": 1.0}}, "rank in dst_weights must be an integer, but got '0'"),
        ({**EDGES, "dst_weights": {True: 1.0}}, "must be an integer"),
        ({**EDGES, "dst_weights": {0: 1j}}, r"dst_weights\[0\] must be a finite number, but got 1j"),
        ({**EDGES, "src_weights": [0.5]}, r"src_weights must be a dictionary .* but got \[0.5\]"),
        ({**EDGES, "src_weights": {1.0: 0.5}}, "rank in src_weights must be an integer, but got 1.0"),
        ({**EDGES, "src_weights": {0: None}}, r"src_weights\[0\] must be a finite number, but got None"),
        ({**EDGES, "self_weight": "a"}, "self_weight must be a finite number, but got 'a'"),
        ({**EDGES, "self_weight": float("nan")}, "self_weight must be a finite number, but got nan"),
        ({**EDGES, "self_weight": float("inf")}, "self_weight must be a finite number, but got inf"),
        ({"graph": "rng"}, "did you mean 'ring'"),
        ({"graph": 3}, "graph must be a name such as 'ring'.* but got int"),
        ({"graph": np.eye(2)}, r"For a mixing matrix W, pass MatrixTopology\('name', W\)"),
        ({"graph": "random_ring"}, "changes from round to round"),
    ],
)
def test_mistakes_are_told(here, options, message):
    with pytest.raises(ValueError, match=message):
        hvd.neighbor_allreduce(torch.ones(2), **options)
    assert here.comm.allreduce(1) == here.size


def test_other_mistakes_are_told(here):
    with pytest.raises(ValueError, match="Expected a floating-point or complex tensor"):
        hvd.neighbor_allreduce(torch.ones(2, dtype=torch.int64), graph="ring")
    with pytest.raises(ValueError, match="whose elements share memory"):
        hvd.neighbor_allreduce_(torch.ones(1).expand(3), graph="ring")
    with pytest.raises(TypeError, match="unexpected keyword argument 'grph'"):
        hvd.neighbor_allreduce_(torch.ones(2), grph="ring")
    for handle in (None, torch.ones(1)):
        for function in (hvd.poll, hvd.synchronize):
            with pytest.raises(ValueError, match="Expected a handle returned by a"):
                function(handle)
    for target in (here.rank, -1, here.size):
        with pytest.raises(ValueError, match=f"target_rank must be .* but got {target} on rank {here.rank}"):
            hvd.pair_gossip(torch.ones(2), target)
    for target in (None, "0", 0.0, True):
        with pytest.raises(ValueError, match=f"target_rank must be an integer, but got {target!r}"):
            hvd.pair_gossip(torch.ones(2), target)
    with pytest.raises(ValueError, match="Expected a tensor, but got NoneType"):
        hvd.neighbor_allgather(None)
    with pytest.raises(ValueError, match="Expected a dense tensor"):
        hvd.neighbor_allgather(torch.ones(2, 2).to_sparse())


def test_views_that_are_conjugate_or_negative(here):
    x = values(here.size, (4,), torch.complex128)
    x = x + 1j * x.flip(1)
    for view in (torch.conj, lambda z: z.conj().imag, lambda z: torch.conj(z)[::2]):
        mine = view(x[here.rank].clone())
        kept = mine.clone()
        expected = torch.stack([view(row) for row in x]).mean(0)
        torch.testing.assert_close(hvd.neighbor_allreduce(mine, graph="complete"), expected)
        assert torch.equal(mine, kept)
        gathered = hvd.neighbor_allgather(mine, graph="complete")
        others = [view(row) for rank, row in enumerate(x) if rank != here.rank]
        assert torch.equal(gathered, torch.cat(others) if others else gathered)
        torch.testing.assert_close(hvd.neighbor_allreduce_(mine, graph="complete"), expected)
        torch.testing.assert_close(mine.resolve_conj().resolve_neg(), expected)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32])
def test_weights_of_the_sender_are_no_reason_to_overflow(here, dtype):
    """`r (s x)` is rounded once, though `s x` may be more than the dtype can hold."""
    most, n = torch.finfo(dtype).max, here.size
    of, to = (here.rank - 1) % n, (here.rank + 1) % n
    others = n > 1
    result = hvd.neighbor_allreduce(
        torch.full((3,), most, dtype=dtype),
        self_weight=0.5,
        src_weights={of: 0.125} if others else {},
        dst_weights={to: 4.0} if others else {},
    )
    expected = most if others else most / 2
    torch.testing.assert_close(result.double(), torch.full((3,), expected, dtype=torch.float64), rtol=1e-6, atol=0)


def test_a_handle_that_nobody_holds_keeps_nothing_from_changing(here):
    x = values(here.size)
    hvd.neighbor_allreduce_nonblocking(x[here.rank], graph="ring")
    hvd.set_topology("complete")
    torch.testing.assert_close(hvd.neighbor_allreduce(x[here.rank]), x.mean(0))
    handle = hvd.neighbor_allreduce_nonblocking(x[here.rank])
    hvd.synchronize(handle)
    for graph in (3, "nope"):
        with pytest.raises(ValueError, match=r"graph must be .* but got int|unknown graph 'nope'"):
            hvd.set_topology(graph)


def test_operations_with_names_may_begin_in_any_order(here):
    x, rank, n = values(here.size), here.rank, here.size
    others = [other for other in range(n) if other != rank]
    edges = {"self_weight": 1.0, "src_weights": dict.fromkeys(others, 1.0), "dst_weights": others}
    average, mine = hvd.neighbor_allreduce_nonblocking, x[rank]
    hvd.set_topology("complete")
    cases = [
        (lambda: average(mine, name="a"), x.mean(0)),
        (lambda: average(2 * mine, name="b", enable_topo_check=False), 2 * x.mean(0)),
        (lambda: average(mine, name="c", **edges), x.sum(0)),
        (lambda: average(3 * mine), 3 * x.mean(0)),
        (lambda: hvd.neighbor_allgather_nonblocking(mine, name="a"), x[others].flatten(0, 1)),
        (lambda: hvd.allreduce_nonblocking(4 * mine, name="a"), 4 * x.mean(0)),
    ]
    own = random.Random(rank)
    for _ in range(5):
        own.shuffle(cases)
        for handle, expected in [(start(), expected) for start, expected in cases]:
            torch.testing.assert_close(hvd.synchronize(handle), expected)
    for factor, handle in enumerate([average(factor * mine, name="same") for factor in range(3)]):
        torch.testing.assert_close(hvd.synchronize(handle), factor * x.mean(0))


def test_a_mistake_in_an_operation_with_a_name_leaves_others_alone(here):
    if here.size % 2:
        pytest.skip("needs pairs")
    x = torch.ones(2)
    wrong = hvd.neighbor_allreduce_nonblocking(x, **EDGES, dst_weights=[] if here.rank else [1], name="wrong")
    torch.testing.assert_close(hvd.neighbor_allreduce(x, name="right"), x)
    with pytest.raises(ValueError, match="edge 0 -> 1 is listed by rank 0 but not by rank 1"):
        hvd.synchronize(wrong)
    with pytest.raises(ValueError, match="different operations.*name '1'"):
        hvd.pair_gossip(x, here.rank ^ 1, name=str(here.rank % 2))


def test_a_shutdown_completes_operations_with_names(here):
    x = values(here.size)
    handle = hvd.neighbor_allreduce_nonblocking(x[here.rank], graph="complete", name="last")
    hvd.shutdown()
    torch.testing.assert_close(hvd.synchronize(handle), x.mean(0))
