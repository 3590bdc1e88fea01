"""Reduce-scatter and allgather in cliques, against the exchange of whole vectors and against the simulator."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from pretended_gpu import Streams, strict_groups

from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import stall
from hvd_gossip.comm.runtime.progress_thread import BufferProgress
from hvd_gossip.comm.transport import batches, binding, mpi_backend
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.chunks import Window
from hvd_gossip.comm.transport.cliques import CliqueTransport
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.messages import NeighborAverage
from hvd_gossip.comm.transport.mpi_backend import MpiBackend
from hvd_gossip.graphs import MatrixTopology, StaticSchedule, Topology, complete, schedule
from hvd_gossip.graphs.topologies.derived import GroupMeans
from hvd_gossip.mixing.base import Average, assign
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.mixing.matrix import MatrixMixer

from .test_neighbor import CHUNK, DTYPES, reference, stacked

pytestmark = pytest.mark.prefers_four_ranks

LENGTHS = [0, 1, 5, 64, 3001]
COMPRESSIONS = [None, torch.bfloat16, torch.float16]
IS_COMPILED = compiled_mean.library() is not None


@pytest.fixture(autouse=True)
def short_pipeline(monkeypatch):
    """Let short vectors have many pieces, and more of them than scatters run ahead."""
    monkeypatch.setenv("HVD_GOSSIP_CHUNK_BYTES", str(CHUNK))
    monkeypatch.setattr(mpi_backend, "MAX_IN_FLIGHT_BYTES", 4 * CHUNK)
    monkeypatch.setattr(batches, "CHUNK_BYTES", 4 * CHUNK)


def labels_of(n: int) -> list[np.ndarray]:
    """Return one group of all, a rank that stays alone, and groups of unequal size whose ranks alternate."""
    ranks = np.arange(n)
    return [0 * ranks, (ranks == 1).astype(np.int64), ranks % 3 % 2]


def named_graphs(n: int) -> list[Topology]:
    """Return graphs of cliques, with equal weights and with a different row for each member."""
    graphs = [complete(n), schedule("base_k:k=3", n)(0), schedule("random_ring", n)(1)]
    for number, labels in enumerate(labels_of(n)):
        weights = np.random.default_rng(number).uniform(0.1, 1, (n, n)) * (labels[:, None] == labels)
        graphs.append(MatrixTopology(f"cliques {number}", weights / weights.sum(axis=1, keepdims=True)))
    return graphs


def of_nodes(n: int) -> Topology:
    """Return a clique of unequal nodes whose ranks do not follow each other."""
    nodes = np.array([0, 1, 2, 2, 1, 0, 2])[np.arange(n) % 7]
    return GroupMeans("nodes", complete(min(n, 3)), nodes)


def one_clique(n: int) -> Topology:
    return named_graphs(n)[3]


def mix_once(mixer, buffer: torch.Tensor, round: int = 0, level: int = 0) -> torch.Tensor:
    mixer.set_round(round, level)
    mixer.mix([buffer])
    return buffer


def simulated(graph: Topology, values: torch.Tensor, compression) -> tuple[torch.Tensor, MatrixMixer]:
    mixer = MatrixMixer(StaticSchedule(graph), compression)
    return mix_once(mixer, values.clone()), mixer


@pytest.mark.sampled(5, shift=3)
@pytest.mark.parametrize("compression", COMPRESSIONS, ids=str)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_named_graphs_give_the_bits_of_the_direct_exchange(here, dtype, compression):
    direct = NeighborAverage(CHUNK, compression)
    with DistGraphs(here) as graphs:
        # From five ranks on, the complete graph is a lattice, whose sums have another order.
        for graph in [graph for graph in named_graphs(here.size) if not graph.lattice]:
            mixer = NeighborMixer(here, StaticSchedule(graph), compression)
            for length in LENGTHS if here.size > 1 else ():
                expected = stacked(here.size, length, dtype)[here.rank].clone()
                buffer = mix_once(mixer, expected.clone())
                direct.average(graphs[graph], graph.row(here.rank), expected)
                is_exact = IS_COMPILED and (compression is None or dtype.to_real() != torch.float64)
                torch.testing.assert_close(buffer, expected, **({"rtol": 0, "atol": 0} if is_exact else {}))
            mixer.free()


def test_a_clique_sends_less_than_two_models(here):
    n = here.size
    mixer = NeighborMixer(here, StaticSchedule(complete(n)))
    buffer = mix_once(mixer, torch.ones(1000 * n))
    assert isinstance(mixer.transport_of([buffer]), CliqueTransport) == (n > 2)
    assert mixer.traffic.bytes == 8000 * (n - 1)


@pytest.mark.parametrize("compression", COMPRESSIONS, ids=str)
def test_the_bytes_that_are_counted_are_those_that_leave(here, monkeypatch, compression):
    sent = []
    start = MpiBackend.start

    def counting_start(self, peers, slices, received):
        sent.append(sum(slices.lengths) * slices.tensor.itemsize)
        return start(self, peers, slices, received)

    monkeypatch.setattr(MpiBackend, "start", counting_start)
    for graph in named_graphs(here.size):
        mixer = NeighborMixer(here, StaticSchedule(graph), compression)
        sent.clear()
        mix_once(mixer, torch.ones(3001))
        assert not sent or sum(sent) == mixer.traffic.bytes
        assert mixer.traffic.bytes == simulated(graph, torch.ones(here.size, 3001), compression)[1].sent[here.rank]
        mixer.free()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_cliques_equal_the_dense_product(here, dtype):
    tolerance = {torch.float64: 1e-14, torch.complex128: 1e-14, torch.bfloat16: 2**-6, torch.float16: 2**-9}
    for graph in [*named_graphs(here.size)[3:], of_nodes(here.size)]:
        mixer = NeighborMixer(here, StaticSchedule(graph))
        for length in LENGTHS:
            values = stacked(here.size, length, dtype)
            expected = reference(graph, values, here.rank)
            buffer = mix_once(mixer, values[here.rank].clone())
            torch.testing.assert_close(buffer.to(expected.dtype), expected, rtol=0, atol=2 * tolerance.get(dtype, 1e-6))
        mixer.free()


@pytest.mark.sampled(3)
@pytest.mark.skipif(not IS_COMPILED, reason="the package was installed without a compiler")
@pytest.mark.parametrize("compression", COMPRESSIONS, ids=str)
@pytest.mark.parametrize("way", ["messages", "gloo", "rows", "slices", "in place", "aside", "gloo aside"])
def test_cliques_give_the_bits_of_the_simulator_by_every_transport(here, monkeypatch, way, compression):
    monkeypatch.setattr(binding, "MIN_SLICED_BYTES", dict.fromkeys((False, True), 0 if way == "slices" else 1 << 30))
    # Chunks of this size would make the ranks of a node pass their slices around a ring, in another order.
    monkeypatch.setattr(here, "node_of", [0] * here.size)
    choice = TransportChoice(here, "gloo" if "gloo" in way else "mpi")
    values = stacked(here.size, 3008, torch.float32)
    overlaps = way in ("in place", "aside", "gloo aside")
    for graph in [*named_graphs(here.size)[3:], of_nodes(here.size)]:
        parameters = FlatParameters([values[here.rank].clone()])
        choice.follow(parameters.buffers)
        mixer = NeighborMixer(
            here, StaticSchedule(graph), compression, shared_memory=way != "messages", choice=choice, overlap=overlaps
        )
        mixer.bind(parameters)
        mixer.set_round(0, 0)
        x = parameters.buffers
        assign(x, mixer.start(Average(x), None if "aside" in way else x).wait())
        expected, simulator = simulated(graph, values, compression)
        # The simulator rounds a compressed exchange in another order.
        torch.testing.assert_close(parameters.buffers[0], expected[here.rank], rtol=0, atol=1e-6 if compression else 0)
        assert mixer.traffic.bytes == simulator.sent[here.rank]
        mixer.free()


@pytest.mark.parametrize("compression", COMPRESSIONS[1:], ids=str)
def test_compression_swallows_no_small_update(here, compression):
    """Replicas that differ by less than 16 bits can show keep their own values."""
    mixer = NeighborMixer(here, StaticSchedule(one_clique(here.size)), compression)
    before = torch.full((100,), 1 + 1e-6 * (here.rank + 1))
    assert torch.equal(mix_once(mixer, before.clone()), before)


@pytest.mark.parametrize("compression", COMPRESSIONS[:2], ids=str)
def test_members_agree_on_the_median_proposed_size_of_pieces(here, monkeypatch, compression):
    if here.size < 4:
        pytest.skip("fewer ranks may exchange whole vectors")
    monkeypatch.setenv("HVD_GOSSIP_CHUNK_BYTES", "60000")
    monkeypatch.setattr(Window, "queue_bytes", lambda _: 10_000 * (10 - here.rank))
    piece_sizes = []
    slice_bytes = MpiBackend._slice_bytes

    def recording_slice_bytes(self, piece_bytes, members):
        piece_sizes.append(piece_bytes)
        return slice_bytes(self, piece_bytes, members)

    monkeypatch.setattr(MpiBackend, "_slice_bytes", recording_slice_bytes)
    graph = one_clique(here.size)
    values = stacked(here.size, 300_001, torch.float32)
    mixer = NeighborMixer(here, StaticSchedule(graph), compression)
    buffer = mix_once(mixer, values[here.rank].clone())
    assert piece_sizes[-1] == 10_000 * (10 - (here.size - 1) // 2)
    expected = simulated(graph, values, compression)[0][here.rank]
    torch.testing.assert_close(buffer, expected, rtol=0, atol=1e-6 if IS_COMPILED else 0.04)


def test_progress_is_reported_piece_by_piece(here):
    if here.size < 3:
        pytest.skip("pairs exchange whole vectors")
    graph = one_clique(here.size)
    values = stacked(here.size, 3001, torch.float32)
    expected = reference(graph, values, here.rank).float()
    x = [values[here.rank].clone()]
    lengths = []

    class Checked(BufferProgress):
        def report(self, buffer, length):
            torch.testing.assert_close(x[buffer][:length], expected[:length])
            lengths.append(length)

    mixer = NeighborMixer(here, StaticSchedule(graph))
    mixer.set_round(0, 0)
    mixer.transport_of(x).average(x, x, Checked())
    assert len(set(lengths)) > 5


def mix_until_failure(monkeypatch, mixer, buffer: torch.Tensor, waits: int) -> None:
    """Let an average fail after this many of its exchanges."""
    monkeypatch.setattr(MpiBackend, "in_flight", lambda _: 1)
    left = iter(range(waits))
    wait = stall.wait

    def failing_wait(done, **options):
        seconds = wait(done, **options)
        if next(left, None) is None:
            raise RuntimeError("a rank has died")
        return seconds

    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="has died"):
        patch.setattr(stall, "wait", failing_wait)
        mixer.mix([buffer])


@pytest.mark.parametrize("waits", [0, 3, 6])
def test_a_failed_exchange_leaves_each_value_averaged_or_unchanged(here, monkeypatch, waits):
    if here.size < 3:
        pytest.skip("pairs exchange whole vectors")
    mixer = NeighborMixer(here, StaticSchedule(complete(here.size)))
    buffer = mix_once(mixer, torch.zeros(3001)).add_(here.rank)
    mix_until_failure(monkeypatch, mixer, buffer, waits)
    is_averaged = torch.isclose(buffer, torch.tensor((here.size - 1) / 2))
    assert (is_averaged | (buffer == here.rank)).all()


@pytest.mark.parametrize("graph", ["ring", "complete"])
def test_enqueued_averages_that_share_a_transport_count_their_own_messages(here, graph):
    if here.size == 1:
        pytest.skip("a single rank sends nothing")
    values = stacked(here.size, 3001, torch.float32)[here.rank]
    choice = TransportChoice(here, "gloo")
    choice.follow([values])
    mixer = NeighborMixer(here, schedule(graph, here.size), choice=choice)
    mixer.set_round(0, 0)
    transport = mixer.transport_of([values])
    blocking = [[values[:length].clone()] for length in (3001, 500)]
    enqueued = [[values[:length].clone()] for length in (3001, 500)]
    steps = [transport.steps(x, x) for x in enqueued]
    for average in steps:
        next(average)
    messages = [transport.average(x, x) for x in blocking]
    assert [batches.finish(average) for average in steps] == messages
    torch.testing.assert_close(enqueued, blocking, rtol=0, atol=0)
    mixer.free()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("compression", COMPRESSIONS[:2], ids=str)
@pytest.mark.parametrize("way", ["nccl", "staged", "direct"])
def test_vectors_of_a_gpu_are_averaged_in_the_order_of_its_streams(here, monkeypatch, way, compression):
    values = stacked(here.size, 1024, torch.float32)
    graphs = [complete(here.size), one_clique(here.size), of_nodes(here.size)]
    results = [simulated(graph, values, compression)[0][here.rank] for graph in graphs]
    monkeypatch.setattr("hvd_gossip.comm.transport.staging.cuda_aware", lambda: way == "direct")
    streams = Streams(monkeypatch)
    with strict_groups(here, monkeypatch, streams):
        choice = TransportChoice(here, "nccl" if way == "nccl" else "mpi")
        for graph, expected in zip(graphs, results, strict=True):
            parameters = FlatParameters([torch.zeros(1024)])
            choice.follow(parameters.buffers)
            mixer = NeighborMixer(
                here, StaticSchedule(graph), compression, shared_memory=False, choice=choice, overlap=way == "nccl"
            )
            mixer.bind(parameters)
            mixer.set_round(0, 0)
            with streams.late(own=True, others=True):
                parameters.buffers[0].copy_(values[here.rank])
                mixer.start(Average(parameters.buffers), parameters.buffers).wait()
            # Without the compiled functions, a correction may be rounded to the next 16-bit number.
            torch.testing.assert_close(parameters.buffers[0], expected, rtol=0, atol=0.04 if compression else 1e-6)
            mixer.free()
