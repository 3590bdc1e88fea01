"""Dense lattices: their blocks, their arithmetic, and their exchange between threads that stand for ranks."""

from __future__ import annotations

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import torch
from kernel_choice import use_kernels

from hvd_gossip import graphs
from hvd_gossip.comm.transport import choice
from hvd_gossip.comm.transport.backend import Backend
from hvd_gossip.comm.transport.cliques import CliqueTransport, find_membership
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.graphs import MatrixTopology, StaticSchedule, complete, ring_lattice, schedule
from hvd_gossip.graphs.analysis.cost import gossip_cost
from hvd_gossip.graphs.analysis.machine import Link, Machine
from hvd_gossip.graphs.analysis.placement import place
from hvd_gossip.graphs.topologies.cayley import Cayley, Circulant
from hvd_gossip.graphs.topologies.lattices import Lattice, blocks_of
from hvd_gossip.graphs.weights import reweight
from hvd_gossip.mixing.dtypes import round_to
from hvd_gossip.mixing.kernels import compiled_mean, window_means
from hvd_gossip.mixing.kernels.window_means import WindowMeans
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.mixing.volumes import volume
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.sim.step_clock import StepClock

DTYPES = [torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.complex64]
COMPRESSIONS = [None, torch.bfloat16, torch.float16]
needs_compiler = pytest.mark.skipif(compiled_mean.library() is None, reason="the package has no compiled functions")


class Mail(Backend):
    """Delivers the messages between two ranks in their order, as NCCL does."""

    def __init__(self, rank, boxes, chunk_bytes):
        self.rank = rank
        self.boxes = boxes
        self.chunk_bytes = chunk_bytes
        self.piece_bytes = chunk_bytes
        self.lead_bytes = 4 * chunk_bytes
        self.sent = defaultdict(int)

    waited = 0.0
    stream = None

    def start(self, peers, sent, received):
        for rank, begin, length in zip(peers.destinations, sent.begins, sent.lengths, strict=True):
            self.boxes[self.rank][rank].put(sent.tensor.view(-1)[begin : begin + length].clone())
            self.sent[rank] += length * sent.tensor.itemsize
        self.messages += len(peers.destinations)

        def wait():
            for rank, begin, length in zip(peers.sources, received.begins, received.lengths, strict=True):
                message = self.boxes[rank][self.rank].get(timeout=20)
                assert (len(message), message.dtype) == (length, received.tensor.dtype)
                received.tensor.view(-1)[begin : begin + length] = message

        return wait


def communicators(rank, nodes):
    found = SimpleNamespace(world=SimpleNamespace(rank=rank, nodes=lambda: nodes), comm=None, _exclude=())
    found.edges = partial(DistGraphs.edges, found)
    return found


def exchange(topology, values, nodes, compression=None, chunk_bytes=1 << 20):
    """Return the average of each rank, and its backend."""
    n = topology.n
    boxes = [[SimpleQueue() for _ in range(n)] for _ in range(n)]
    backends = [Mail(rank, boxes, chunk_bytes) for rank in range(n)]
    results = values.clone()

    def average(rank):
        transport = CliqueTransport(communicators(rank, nodes), backends[rank], compression)
        transport.prepare(topology, topology.row(rank))
        x = [results[rank]]
        transport.average(x, x)

    with ThreadPoolExecutor(n) as threads:
        list(threads.map(average, range(n)))
    assert all(box.empty() for row in boxes for box in row)
    return results, backends


def simulated(topology, values, compression=None):
    mixer = MatrixMixer(StaticSchedule(topology), compression)
    mixer.set_round(0, 0)
    results = values.clone()
    mixer.mix([results])
    return results


def random_nodes(rng, n):
    """Return equal nodes, nodes that have lost ranks, or ranks that were dealt to the nodes in turn."""
    size = int(rng.integers(1, 9))
    choices = [np.arange(n) // size, np.sort(rng.choice(2 * n, n, replace=False)) // (2 * size), np.arange(n) % size]
    return tuple(choices[rng.integers(3)].tolist())


def random_lattice(rng, max_n=40):
    """Return a lattice that may be lopsided, lazy or complete."""
    n = int(rng.integers(5, max_n))
    k = int(rng.integers(4, n)) if rng.random() < 0.3 else min(n - 1, int(rng.integers(4, 8)))
    before = k // 2 if rng.random() < 0.6 else int(rng.integers(0, k + 1))
    topology = Circulant("lattice", n, range(-before, k - before + 1))
    return reweight(topology, "lazy") if rng.random() < 0.3 else topology


def random_values(seed, n, length, dtype=torch.float32):
    wide = torch.complex128 if dtype.is_complex else torch.float64
    return torch.randn(n, length, generator=torch.Generator().manual_seed(seed), dtype=wide).to(dtype)


def product(topology, values):
    wide = torch.complex128 if values.is_complex() else torch.float64
    return torch.from_numpy(topology.matrix().toarray()).to(wide) @ values.to(wide)


@pytest.mark.sampled(6, shift=5)
@pytest.mark.parametrize("seed", range(60))
def test_the_sliced_average_equals_the_dense_product(seed):
    rng = np.random.default_rng(seed)
    topology = random_lattice(rng)
    nodes = random_nodes(rng, topology.n)
    dtype = DTYPES[seed % len(DTYPES)]
    compression = COMPRESSIONS[seed % len(COMPRESSIONS)] if dtype.itemsize > 2 and not dtype.is_complex else None
    values = random_values(seed, topology.n, int(rng.choice([0, 1, 7, 100, 1001])), dtype)
    results, backends = exchange(topology, values, nodes, compression, chunk_bytes=int(rng.choice([256, 1 << 20])))
    sent = round_to(values, compression).to(dtype) if compression else values
    expected = product(topology, sent) + (values - sent)
    torch.testing.assert_close(results.to(expected.dtype), expected, rtol=0, atol=4 * torch.finfo(dtype).eps)
    counted = volume(topology, values.shape[1] * (1 + dtype.is_complex), dtype, compression, nodes).bytes
    assert sum(sum(backend.sent.values()) for backend in backends) == counted.sum()


@pytest.mark.sampled(5)
@needs_compiler
@pytest.mark.parametrize("seed", range(12))
def test_the_bits_depend_neither_on_nodes_nor_on_pieces_and_are_those_of_the_simulator(seed):
    rng = np.random.default_rng(seed)
    topology = random_lattice(rng)
    compression = COMPRESSIONS[seed % 3]
    values = random_values(seed, topology.n, 1500)
    expected = simulated(topology, values, compression)
    for chunk_bytes in (512, 1 << 20):
        results, _ = exchange(topology, values, random_nodes(rng, topology.n), compression, chunk_bytes)
        assert torch.equal(results, expected)


@pytest.mark.parametrize("seed", range(12))
def test_each_rank_and_each_link_carry_what_is_counted(seed):
    rng = np.random.default_rng(seed)
    topology = random_lattice(rng)
    size = int(rng.integers(1, 9))
    nodes = tuple(rank // size for rank in range(topology.n))
    compression = COMPRESSIONS[seed % 2]
    length = int(np.lcm.reduce(blocks_of(topology.lattice, nodes).sizes))
    _, backends = exchange(topology, torch.ones(topology.n, length), nodes, compression)
    counted = volume(topology, length, torch.float32, compression, nodes)
    assert [sum(backend.sent.values()) for backend in backends] == counted.bytes.tolist()
    assert [backend.messages for backend in backends] == counted.messages.tolist()
    assert set(counted.neighbors.tolist()) == {topology.degree}
    leaving = np.zeros(topology.n)
    for rank, backend in enumerate(backends):
        leaving[nodes[rank]] += sum(nbytes for peer, nbytes in backend.sent.items() if nodes[peer] != nodes[rank])
    assert counted.inter_node_bytes.sum() == leaving.sum()
    cost = gossip_cost(topology, length, Machine(size, inter_node=Link(0, 1)), 2 if compression else 4)
    assert (cost.bytes, cost.messages) == pytest.approx((counted.bytes.max(), counted.messages.max()))
    assert not leaving.any() or cost.link_bytes == pytest.approx(leaving.max())


def test_no_rank_sends_more_than_three_models_or_two_with_compression():
    rng = np.random.default_rng(0)
    cases = [(n, k) for n in range(5, 50) for k in range(4, n, 2)] + [(1008, k) for k in range(4, 1008, 34)]
    for n, k in cases:
        topology = ring_lattice(n, k)
        nodes = random_nodes(rng, n)
        for compression, most in ((None, 3), (torch.bfloat16, 2)):
            assert volume(topology, 10**6, torch.float32, compression, nodes).bytes.max() <= most * 4 * 10**6, (n, k)


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("seed", range(20))
def test_blocks_follow_the_nodes_and_lie_within_those_of_denser_lattices(seed):
    rng = np.random.default_rng(seed)
    n = int(rng.integers(20, 1200))
    nodes = np.sort(rng.choice(n + 5, n, replace=False)) // rng.integers(1, 9)
    before = {0}
    for k in range(min(n - 2, 120) // 2 * 2, 2, -2):
        blocks = blocks_of(Lattice(n, k // 2, k // 2), tuple(nodes.tolist()))
        assert blocks.sizes.min() >= k
        assert before <= set(blocks.starts.tolist())
        before = set(blocks.starts.tolist())
        for first, end in zip(blocks.starts[:-1], blocks.starts[1:], strict=True):
            members = nodes[first:end]
            assert members[0] == members[-1] or np.isin(nodes, members).sum() == len(members)


@pytest.mark.parametrize("rank", [0, 377, 503, 1007])
def test_a_rank_finds_few_new_peers_while_ada_thins_out(rank):
    nodes = [other // 6 for other in range(1008)]
    peers = []
    for k in range(112, 2, -2):
        membership = find_membership(communicators(rank, nodes), False, None, ring_lattice(1008, k))
        outgoing, incoming = membership.halo._plan(10**6, 10**6)
        peers.append({*membership.row.sources.tolist(), *outgoing.ranks, *incoming.ranks})
    assert len(peers[0]) == 125 + 2
    assert len(set().union(*peers) - peers[0]) <= 16


@pytest.mark.parametrize(
    "spec", ["ada", "ada:by=round", "ada:k0=112,by=round,over=500,reverse=true", "ada_feedback:target=0.01"]
)
def test_the_limit_of_peers_leaves_ada_alone(spec):
    assert choice.rounds_with_few_peers(schedule(spec, 1008), 5) == choice.SCANNED_ROUNDS


def test_the_limit_of_peers_stops_only_graphs_that_keep_finding_new_ones():
    wide = Circulant("wide", 1008, range(2, 200, 2))
    constant = graphs.FunctionSchedule("constant", 1008, lambda round, epoch: wide)
    assert choice.rounds_with_few_peers(constant, 0) == choice.SCANNED_ROUNDS
    assert 32 <= choice.rounds_with_few_peers(schedule("random_ring", 1008), 0) < 40


@pytest.mark.parametrize("spec", ["ring_lattice:k=4", "ada:k0=8,over=5"])
def test_placement_puts_consecutive_replicas_on_each_node(spec):
    assert place(schedule(spec, 9), [5, 3, 4] * 3).tolist() == [0, 3, 6, 1, 4, 7, 2, 5, 8]
    assert place(schedule(spec, 9), [5, 5, 5, 3, 3, 3, 4, 4, 4]).tolist() == list(range(9))


def test_lattices_are_recognized_by_their_weights():
    expected = Lattice(11, 2, 2)
    matrix = ring_lattice(11, 4).matrix().toarray()
    assert ring_lattice(11, 4).lattice == expected
    assert MatrixTopology("own", matrix).lattice == expected
    assert graphs.from_networkx(nx.watts_strogatz_graph(11, 4, 0)).lattice == expected
    assert reweight(ring_lattice(11, 4), "lazy").lattice == expected._replace(share=0.5)
    assert Circulant("one way", 11, range(1, 5)).lattice == Lattice(11, 0, 4)
    assert complete(6).lattice == Lattice(6, 3, 2)
    uneven = matrix.copy()
    uneven[7, 6:9] += [0.01, 0, -0.01]
    rewired = matrix.copy()
    rewired[7, [2, 5]] = rewired[7, [5, 2]]
    others = [MatrixTopology("uneven", uneven), MatrixTopology("rewired", rewired), complete(4), graphs.ring(11)]
    others += [graphs.exponential(32), graphs.torus(16), Cayley("rows", (2, 5), {(0, s): 0.2 for s in range(1, 5)})]
    assert [topology.lattice for topology in others] == [None] * len(others)


def windows(name, monkeypatch, topology, terms, dtype):
    """Return all rows by one kind of kernel, from two blocks with their halos."""
    if name == "triton":
        use_kernels(name, window_means.KERNELS, monkeypatch)
    elif name == "operators":
        monkeypatch.setattr(compiled_mean, "can_average", lambda *_: False)
    n = topology.n
    blocks = [WindowMeans(topology.lattice, first, rows) for first, rows in ((0, n // 2), (n // 2, n - n // 2))]
    with np.errstate(all="ignore"):
        return torch.cat([block.compute(terms[block.sources], dtype) for block in blocks])


@pytest.mark.sampled(10, shift=6)
@needs_compiler
@pytest.mark.parametrize("seed", range(10))
def test_triton_gives_the_bits_of_the_cpu(seed, monkeypatch):
    topology = random_lattice(np.random.default_rng(seed), max_n=14)
    sent = [torch.float32, torch.bfloat16, torch.float16][seed % 3]
    dtype = sent if seed % 2 else torch.float32
    terms = random_values(seed, topology.n, 300, sent)
    expected = windows("c", monkeypatch, topology, terms, dtype)
    assert torch.equal(windows("triton", monkeypatch, topology, terms, dtype), expected)
    assert torch.equal(WindowMeans(topology.lattice, 0, topology.n).compute(terms, dtype), expected)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("sent", [torch.float32, torch.bfloat16], ids=str)
def test_equal_replicas_stay_equal_and_a_non_finite_value_reaches_only_its_neighbors(name, sent, monkeypatch):
    n = 13
    topology = ring_lattice(n, 4)
    largest = torch.finfo(torch.bfloat16).max
    equal = torch.tensor([0.0, 0.1, 1e-42, -largest, largest, -torch.inf, torch.inf]).expand(n, -1)
    spoiled = [torch.zeros(n, n).fill_diagonal_(value) for value in (torch.nan, torch.inf)]
    terms = torch.cat([equal, *spoiled], dim=1).to(sent)
    results = windows(name, monkeypatch, topology, terms, torch.float32)
    assert torch.equal(results[:, :7], equal if sent == torch.float32 else torch.zeros(n, 7))
    is_neighbor = torch.from_numpy(topology.matrix().toarray() > 0)
    assert torch.equal(~results[:, 7:].isfinite(), is_neighbor.repeat(1, 2))


@pytest.mark.parametrize("name", ["c", "operators"])
def test_a_spike_leaves_the_error_of_every_row_at_rounding(name, monkeypatch):
    """A running sum would keep the rounding error of the spike in all later windows."""
    topology = ring_lattice(300, 112)
    values = 1 + torch.rand(300, 300, generator=torch.Generator().manual_seed(0))
    values.fill_diagonal_(1e12)
    expected = product(topology, values)
    error = (windows(name, monkeypatch, topology, values, torch.float32) - expected).abs() / expected
    assert error.max() < 16 * torch.finfo(torch.float32).eps


@pytest.mark.parametrize("compression", COMPRESSIONS[1:], ids=str)
def test_compression_preserves_the_mean_and_swallows_no_small_update(compression):
    topology = ring_lattice(20, 4)
    values = random_values(0, 20, 500)
    values[:, 0] = 1 + 1e-6 * torch.arange(20)
    results, _ = exchange(topology, values, (), compression)
    assert torch.equal(results[:, 0], values[:, 0])
    torch.testing.assert_close(results.double().mean(0), values.double().mean(0), rtol=0, atol=1e-7)


def test_the_clock_waits_for_adjacent_blocks_and_counts_the_traffic_of_its_nodes():
    topology = ring_lattice(36, 4)
    mixer = MatrixMixer(StaticSchedule(topology))
    machine = Machine(ranks_per_node=6)
    clock = StepClock(mixer, ComputeTimes(36, stragglers=["slow:rank=14,factor=10"]), machine)
    with clock.step(0, np.ones(36, bool)):
        clock.mixer.set_round(0, 0)
        clock.mixer.mix([torch.zeros(36, 600)])
    cost = gossip_cost(topology, 600, machine)
    assert clock.times == pytest.approx(np.repeat([0.1, 1, 1, 1, 0.1, 0.1], 6) + cost.seconds)
    assert mixer.traffic.bytes == cost.bytes == pytest.approx(2400 * (5 + 4 + 5) / 6)
