"""The weighted neighborhood average against a dense float64 matrix product."""

from __future__ import annotations

import threading

import numpy as np
import pytest
import torch
from graph_specs import specs_for

from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.transport import dist_graph
from hvd_gossip.comm.transport.dist_graph import DistGraphs
from hvd_gossip.comm.transport.messages import NeighborAverage
from hvd_gossip.graphs import MatrixTopology, Row, StaticSchedule, exponential, ring, schedule
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.mixing.kernels.weighted_average import WeightedAverage
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.utils import accelerator

from .test_dist_graph import GRAPHS

pytestmark = pytest.mark.prefers_four_ranks

DTYPES = [torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.complex64, torch.complex128]

CHUNK = 256
SIZES = [0, 1, 3, CHUNK // 4 - 1, CHUNK // 4, CHUNK // 4 + 1, 1000]


def stacked(n: int, size: int, dtype: torch.dtype) -> torch.Tensor:
    """What all ranks hold, [n, size], the same on every rank."""
    wide = torch.complex128 if dtype.is_complex else torch.float64
    return torch.randn(n, size, generator=torch.Generator().manual_seed(7), dtype=wide).to(dtype)


def reference(topology, values: torch.Tensor, rank: int) -> torch.Tensor:
    """Row `rank` of W x in double precision."""
    wide = torch.complex128 if values.is_complex() else torch.float64
    weights = torch.from_numpy(topology.matrix().toarray()[rank]).to(wide)
    return weights @ values.to(wide)


@pytest.mark.sampled(3, shift=2)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("graph", GRAPHS)
def test_equals_the_dense_product(here, graph, dtype):
    topology = graph(here.size)
    row, average = topology.row(here.rank), NeighborAverage(CHUNK)
    tolerance = {torch.float64: 1e-14, torch.complex128: 1e-14, torch.bfloat16: 2**-8, torch.float16: 2**-11}
    with DistGraphs(here) as graphs:
        for size in SIZES:
            values = stacked(here.size, size, dtype)
            buffer = values[here.rank].clone()
            average.average(graphs[topology], row, buffer)
            expected = reference(topology, values, here.rank)
            scale = max(1.0, float(values.abs().max())) if size else 1.0
            error = (buffer.to(expected.dtype) - expected).abs().max() if size else 0
            assert error <= tolerance.get(dtype, 1e-6) * scale * (1 + 1e-3)


@pytest.mark.sampled(2)
@pytest.mark.skipif(compiled_mean.library() is None, reason="the package was installed without a compiler")
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_rank_and_the_simulator_round_alike(here, dtype):
    """One row over MPI, and all rows in one process: the same to the last bit, on every graph."""
    for form in specs_for(here.size):
        graphs = schedule(form, here.size)
        values = stacked(here.size, 1003, dtype)
        mixer, matrix, buffer = NeighborMixer(here, graphs), MatrixMixer(graphs), values[here.rank].clone()
        for round in range(4):
            for one, vector in ((mixer, buffer), (matrix, values)):
                one.set_round(round, round // 2)
                one.mix([vector])
            assert torch.equal(buffer, values[here.rank]), form
        mixer.free()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_sixteen_bits_are_summed_in_float32_and_rounded_once(here, dtype):
    topology = exponential(here.size)
    values = stacked(here.size, 4097, torch.float32).to(dtype)
    buffer = values[here.rank].clone()
    with DistGraphs(here) as graphs:
        NeighborAverage(1024).average(graphs[topology], topology.row(here.rank), buffer)
    exact = reference(topology, values, here.rank)
    rounding = torch.finfo(dtype).eps / 2 * exact.abs() + torch.finfo(dtype).smallest_normal
    assert ((buffer.double() - exact).abs() <= rounding + 1e-6).all()


def test_the_sum_over_all_ranks_stays(here):
    topology = exponential(here.size)
    buffer = stacked(here.size, 501, torch.float64)[here.rank].clone()
    before = here.comm.allreduce(buffer.numpy().copy())
    with DistGraphs(here) as graphs:
        for _ in range(10):
            NeighborAverage(CHUNK).average(graphs[topology], topology.row(here.rank), buffer)
    np.testing.assert_allclose(here.comm.allreduce(buffer.numpy().copy()), before, atol=1e-12)


def test_the_chunk_size_changes_no_bit(here):
    topology, results = ring(here.size), []
    with DistGraphs(here) as graphs:
        for chunk in (16, 52, 4096, 1 << 20):
            buffer = stacked(here.size, 1003, torch.float32)[here.rank].clone()
            NeighborAverage(chunk).average(graphs[topology], topology.row(here.rank), buffer)
            results.append(buffer)
    assert all(torch.equal(results[0], other) for other in results[1:])


def test_weights_of_any_sign_whose_partial_sums_vanish(here):
    terms = stacked(3, 100, torch.float64)
    out, row = terms[0].clone(), Row(-1.0, np.array([1, 2]), np.array([1.0, 1.0]), np.array([1, 2]))
    WeightedAverage(row).compute(out, terms[0], [terms[1], terms[2]])
    assert torch.allclose(out, terms[1] + terms[2] - terms[0], atol=1e-14)


@pytest.mark.parametrize("weights", [(0.0, 1.0, 0.0), (0.0, 0.0, 1.0), (1.0, 0.0, 0.0), (0.5, 0.25, 0.25)])
def test_replicas_that_are_equal_stay_so_to_the_last_bit(here, weights):
    value = stacked(1, 100, torch.float32)[0]
    out, row = value.clone(), Row(weights[0], np.array([1, 2]), np.array(weights[1:]), np.array([1, 2]))
    WeightedAverage(row).compute(out, value, [value.clone(), value.clone()])
    assert torch.equal(out, value)


@pytest.mark.parametrize(
    "buffer", [torch.zeros(2, 2), torch.zeros(8)[::2], torch.zeros(3, dtype=torch.int64)], ids=["2d", "strided", "int"]
)
def test_what_cannot_be_averaged_is_refused_before_anything_is_sent(here, buffer):
    with DistGraphs(here) as graphs, pytest.raises(ValueError, match="Expected a contiguous vector of floats"):
        NeighborAverage().average(graphs[ring(here.size)], ring(here.size).row(here.rank), buffer)


def test_bytes_and_messages_are_counted_exactly(here):
    mixer = NeighborMixer(here, StaticSchedule(ring(here.size)), chunk_bytes=100)
    mixer.set_round(0, 0)
    mixer.mix([torch.zeros(250), torch.zeros(0), torch.zeros(25, dtype=torch.float64)])
    degree = len(ring(here.size).row(here.rank).destinations)
    assert mixer.traffic.bytes == degree * (1000 + 200)
    # 25 numbers fit into 100 bytes in single precision, 12 in double.
    assert mixer.traffic.messages == degree * (10 + 0 + 3)
    mixer.free()


@pytest.mark.parametrize(("compression", "nbytes"), [(None, 80), (torch.bfloat16, 40)], ids=str)
def test_both_parts_of_complex_numbers_count_as_traffic(here, compression, nbytes):
    graphs = schedule("one_peer_exponential", here.size)
    mixer = NeighborMixer(here, graphs, compression)
    mixer.set_round(0, 0)
    mixer.mix([torch.zeros(10, dtype=torch.complex64)])
    assert mixer.traffic.bytes == len(graphs(0).row(here.rank).destinations) * nbytes
    mixer.free()


def test_a_graph_for_another_number_of_ranks_is_refused(here):
    with pytest.raises(ValueError, match=f"made for {here.size + 1} replicas, but this job has {here.size} ranks"):
        NeighborMixer(here, StaticSchedule(ring(here.size + 1)))


def test_a_graph_that_only_one_rank_was_given_is_refused(here):
    name = f"graph of rank {here.rank}"
    schedule = StaticSchedule(MatrixTopology(name, ring(here.size).matrix()))
    if here.size == 1:
        NeighborMixer(here, schedule).free()
        return
    with pytest.raises(ValueError, match="the graph differs between ranks"):
        NeighborMixer(here, schedule)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
@pytest.mark.parametrize("graph", ["ring", "exponential", "complete"])
def test_vectors_of_a_device_are_averaged_as_those_in_main_memory(here, graph):
    mixer = NeighborMixer(here, schedule(graph, here.size))
    host = torch.arange(300_001, dtype=torch.float32) + here.rank
    device = host.to("cuda")
    mixer.set_round(0, 0)
    mixer.mix([host])
    mixer.mix([device])
    torch.testing.assert_close(device.cpu(), host, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("graph", ["ring", "exponential", "complete"])
def test_vectors_elsewhere_are_averaged_through_main_memory(here, graph, monkeypatch):
    """Main memory, taken for that of a device which MPI cannot read."""
    host = torch.arange(300_001, dtype=torch.float32) + here.rank
    device = host.clone()
    mixer = NeighborMixer(here, schedule(graph, here.size))
    mixer.set_round(0, 0)
    mixer.mix([host])
    address = device.data_ptr()
    monkeypatch.setattr(accelerator, "is_on_device", lambda vector: vector.data_ptr() == address)
    mixer.mix([device])
    assert torch.equal(device, host)


@pytest.mark.parametrize(("limit", "builds"), [(4000, False), (3999, True)])
def test_a_random_round_gets_a_communicator_only_for_large_vectors(here, monkeypatch, limit, builds):
    monkeypatch.setattr(dist_graph, "MAX_DIRECT_BYTES", limit)
    graphs, values = schedule("random_ring", here.size), stacked(here.size, 500, torch.float64)
    mixer, x = NeighborMixer(here, graphs, chunk_bytes=CHUNK), values[here.rank].clone()
    for round in range(6):
        mixer.set_round(round, 0)
        mixer.mix([x])
        values = torch.from_numpy(graphs(round).matrix().toarray()) @ values
    torch.testing.assert_close(x, values[here.rank], rtol=0, atol=1e-14)
    mixer.wait_for_graph()
    assert (mixer.graphs.built > 0) == (builds and here.size > 1)
    mixer.free()


def test_unbinding_does_not_change_which_communicator_is_built_in_the_background(here):
    """A dropped optimizer unbinds its mixer at once, which is before the thread's work on some ranks only."""
    mixer = NeighborMixer(here, schedule("one_peer_exponential", here.size), shared_memory=False, overlap=True)
    parameters = FlatParameters([torch.nn.Parameter(torch.ones(8))])
    mixer.bind(parameters)
    gate = threading.Event()
    mixer.thread.submit(gate.wait)
    mixer.set_round(0, 0)
    mixer.mix(parameters.buffers)
    mixer.unbind()
    gate.set()
    mixer.wait_for_graph()
    assert mixer.graphs.built == 0
    mixer.free()
