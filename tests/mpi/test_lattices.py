"""Dense lattices by every transport, beside the simulator. `unit/test_lattices.py` tries larger ones with threads."""

from __future__ import annotations

import copy

import pytest
import torch
from gpu_costs import COUNTING_RANK, counted_costs
from mean_scripts import batch, network, pretend_nodes
from pretended_cuda import check_groups, pretended_cuda
from pretended_gpu import Streams, strict_groups

from hvd_gossip import torch as hvd
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import world as worlds
from hvd_gossip.comm.transport import batches, binding, mpi_backend, shared_average
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.cliques import CliqueTransport
from hvd_gossip.graphs import FunctionSchedule, StaticSchedule, complete, ring, schedule, star
from hvd_gossip.graphs.families.grouped import GroupedSchedule
from hvd_gossip.graphs.topologies.cayley import Circulant
from hvd_gossip.graphs.weights import reweight
from hvd_gossip.mixing.base import Average, assign
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.sim import Simulator

from .test_cliques import COMPRESSIONS, IS_COMPILED, mix_once, mix_until_failure, simulated
from .test_neighbor import CHUNK, DTYPES, reference, stacked

pytestmark = [
    pytest.mark.ranks(4, 7, 8, reason="a lattice of two blocks needs four ranks"),
    pytest.mark.usefixtures("small_lattices"),
]


@pytest.fixture(autouse=True)
def short_pipeline(monkeypatch):
    """Let short vectors have many pieces, and more of them than scatters run ahead."""
    monkeypatch.setenv("HVD_GOSSIP_CHUNK_BYTES", str(CHUNK))
    monkeypatch.setattr(mpi_backend, "MAX_IN_FLIGHT_BYTES", 4 * CHUNK)
    monkeypatch.setattr(batches, "CHUNK_BYTES", 4 * CHUNK)


def graphs_of(n):
    """Return lattices of several blocks, one of them lazy and one directed, and a lattice of a single block."""
    graphs = [ring(n), reweight(ring(n), "lazy"), Circulant("one way", n, (1, 2)), complete(n)]
    assert all(graph.lattice for graph in graphs)
    return graphs


def changing(n):
    graphs = graphs_of(n)
    return FunctionSchedule("changing", n, lambda round, epoch: graphs[round % len(graphs)])


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_slices_equal_the_dense_product(here, dtype):
    mixer = NeighborMixer(here, changing(here.size))
    for round, graph in enumerate(graphs_of(here.size)):
        for length in (0, 1, 5, 1001):
            values = stacked(here.size, length, dtype)
            expected = reference(graph, values, here.rank)
            buffer = mix_once(mixer, values[here.rank].clone(), round)
            assert isinstance(mixer.transport_of([buffer]), CliqueTransport)
            torch.testing.assert_close(buffer.to(expected.dtype), expected, rtol=0, atol=4 * torch.finfo(dtype).eps)


@pytest.mark.sampled(3)
@pytest.mark.skipif(not IS_COMPILED, reason="the package was installed without a compiler")
@pytest.mark.parametrize("compression", COMPRESSIONS[:2], ids=str)
@pytest.mark.parametrize("way", ["messages", "gloo", "rows", "slices", "in place", "aside", "gloo aside", "dense"])
def test_every_transport_gives_the_bits_and_the_traffic_of_the_simulator(here, monkeypatch, way, compression):
    monkeypatch.setattr(binding, "MIN_SLICED_BYTES", dict.fromkeys((False, True), 0 if way == "slices" else 1 << 30))
    if way == "dense":
        monkeypatch.setattr(shared_average, "MAX_READ_VECTORS", 2)
        monkeypatch.setattr(shared_average, "CHUNK_BYTES", 1024)
    values = stacked(here.size, 3008, torch.float32)
    parameters = FlatParameters([values[here.rank].clone()])
    choice = TransportChoice(here, "gloo" if "gloo" in way else "mpi")
    choice.follow(parameters.buffers)
    overlaps = way in ("in place", "aside", "gloo aside")
    graph = changing(here.size)
    mixer = NeighborMixer(here, graph, compression, shared_memory=way != "messages", choice=choice, overlap=overlaps)
    mixer.bind(parameters)
    simulator = MatrixMixer(graph, compression)
    x = parameters.buffers
    for round in range(4):
        mixer.set_round(round, 0)
        assert isinstance(mixer.transport_of(x), CliqueTransport) == (way in ("messages", "dense") or "gloo" in way)
        assign(x, mixer.start(Average(x), None if "aside" in way else x).wait())
        assert torch.equal(x[0], mix_once(simulator, values, round)[here.rank])
    assert mixer.traffic.bytes == simulator.sent[here.rank]
    assert mixer.traffic.neighbors == simulator.traffic.neighbors


@pytest.mark.parametrize("backend", ["mpi", "gloo"])
@pytest.mark.parametrize("compression", COMPRESSIONS[:2], ids=str)
def test_groups_on_a_lattice_equal_the_simulator(here, backend, compression):
    sizes = [len(ranks) for ranks in torch.arange(here.size).tensor_split(4)]
    values = stacked(here.size, 1001, torch.float32)
    choice = TransportChoice(here, backend)
    choice.follow([values])
    mixer = NeighborMixer(here, changing(4), compression, choice=choice, groups=sizes)
    simulator = MatrixMixer(GroupedSchedule(changing(4), sizes), compression)
    for round in range(4):
        expected = mix_once(simulator, values.clone(), round)[here.rank]
        buffer = mix_once(mixer, values[here.rank].clone(), round)
        torch.testing.assert_close(buffer, expected, rtol=0, atol=1e-6 if IS_COMPILED or not compression else 0.04)
    assert mixer.traffic.bytes == simulator.sent[here.rank]


@pytest.mark.parametrize("waits", [0, 4, 9])
def test_a_failed_exchange_leaves_each_value_averaged_or_unchanged(here, monkeypatch, waits):
    graph = ring(here.size)
    values = torch.arange(float(here.size))[:, None].square().repeat(1, 1001)
    mixer = NeighborMixer(here, StaticSchedule(graph))
    buffer = mix_once(mixer, torch.zeros(1001)).add_(values[here.rank])
    mix_until_failure(monkeypatch, mixer, buffer, waits)
    is_averaged = torch.isclose(buffer, reference(graph, values, here.rank).float())
    assert (is_averaged | (buffer == values[here.rank])).all()


@pytest.mark.sampled(7)
@pytest.mark.parametrize("compression", COMPRESSIONS[:2], ids=str)
@pytest.mark.parametrize("way", ["nccl", "nccl without subgroups", "staged", "direct"])
def test_vectors_of_a_gpu_are_averaged_in_the_order_of_its_streams(here, monkeypatch, way, compression):
    values = stacked(here.size, 1024, torch.float32)
    results = [simulated(graph, values, compression)[0][here.rank] for graph in graphs_of(here.size)]
    monkeypatch.setattr("hvd_gossip.comm.transport.staging.cuda_aware", lambda: way == "direct")
    monkeypatch.setenv("NCCL_LAUNCH_ORDER_IMPLICIT", "0" if "without" in way else "1")
    streams = Streams(monkeypatch)
    with strict_groups(here, monkeypatch, streams):
        parameters = FlatParameters([torch.zeros(1024)])
        choice = TransportChoice(here, "nccl" if "nccl" in way else "mpi")
        choice.follow(parameters.buffers)
        graph = changing(here.size)
        mixer = NeighborMixer(here, graph, compression, shared_memory=False, choice=choice, overlap="nccl" in way)
        mixer.bind(parameters)
        for round, expected in enumerate(results):
            mixer.set_round(round, 0)
            with streams.late(own=True, others=True):
                parameters.buffers[0].copy_(values[here.rank])
                mixer.start(Average(parameters.buffers), parameters.buffers).wait()
            torch.testing.assert_close(parameters.buffers[0], expected, rtol=0, atol=1e-6)
        mixer.free()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("compression", COMPRESSIONS[:2], ids=str)
def test_a_gpu_needs_less_than_two_models_one_kernel_for_each_piece_and_no_wait(here, monkeypatch, compression):
    # Four pieces, whose slices are equal and aligned in blocks of two, three or four ranks.
    length = 4224
    values = stacked(here.size, length, torch.float32)
    graph = ring(here.size)
    expected = simulated(graph, values, compression)[0][here.rank]
    with pretended_cuda(monkeypatch) as cuda, counted_costs(monkeypatch) as costs:
        costs.uses_triton = here.rank == COUNTING_RANK
        torch.cuda.set_device(here.rank)
        x = torch.zeros(length, device="cuda")
        choice = TransportChoice(here, "nccl")
        choice.follow([x])
        mixer = NeighborMixer(here, StaticSchedule(graph), compression, choice=choice)
        mix_once(mixer, x).copy_(values[here.rank])
        cuda.waits.clear()
        costs.reset()
        before = costs.allocated
        mixer.mix([x])
        waits = dict(cuda.waits)
        copies = (costs.peak - before) / x.nbytes
        kernels = costs.launches["windows_kernel"]
        result = x.cpu()
        check_groups(here, cuda)
        choice.group.free()
    torch.testing.assert_close(result, expected, rtol=0, atol=1e-6)
    assert not waits
    if here.rank == COUNTING_RANK:
        assert kernels == 4
        assert copies <= 1.25


@pytest.mark.parametrize("name", [None, "named"])
@pytest.mark.parametrize("case", ["plain", "own weights on one rank", "unchecked"])
def test_neighbor_allreduce_sends_slices_if_all_ranks_use_the_weights_of_the_graph(here, monkeypatch, name, case):
    hvd.init()
    graph = ring(here.size)
    values = stacked(here.size, 1001, torch.float32)
    expected = reference(graph, values, here.rank).float()
    options = {"enable_topo_check": case != "unchecked"}
    if case.startswith("own") and here.rank == 1:
        options |= {"self_weight": 0.5, "src_weights": {0: 0.5}}
        expected = values[:2].mean(dim=0)
    calls = []
    prepare = CliqueTransport.prepare
    monkeypatch.setattr(CliqueTransport, "prepare", lambda *arguments: calls.append(prepare(*arguments)))
    blocking = hvd.neighbor_allreduce(values[here.rank], graph=graph, name=name, **options)
    handle = hvd.neighbor_allreduce_nonblocking(values[here.rank], graph=graph, name=name, **options)
    torch.testing.assert_close([blocking, hvd.synchronize(handle)], [expected] * 2)
    assert len(calls) == (2 if case == "plain" else 0)


def squared_output(model, x):
    return model(x).square().mean()


def train(here, model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        squared_output(model, batch(step, here.rank)).backward()
        optimizer.step()


def values_of(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


@pytest.mark.sampled(5)
@pytest.mark.parametrize("overlaps", [False, True])
@pytest.mark.parametrize(("transport", "order"), [("mpi", "atc"), ("gloo", "atc"), ("gloo", "awc")])
def test_ada_in_an_optimizer_equals_the_simulator_and_resumes_exactly(here, monkeypatch, transport, order, overlaps):
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", "0")
    pretend_nodes(monkeypatch, [rank - rank % 2 for rank in range(here.size)])
    hvd.init()
    options = {"graph": f"ada:k0={here.size - 1},by=round,over=5", "algorithm": f"dpsgd:order={order}"}

    def sgd(parameters):
        return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)

    def build():
        model = network()
        overlap = model if overlaps else None
        return model, hvd.DistributedOptimizer(sgd(model.parameters()), transport=transport, overlap=overlap, **options)

    model, optimizer = build()
    train(here, model, optimizer, range(3))
    saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
    train(here, model, optimizer, range(3, 6))
    expected = values_of(model)
    resumed, resumed_optimizer = build()
    resumed.load_state_dict(saved[0])
    resumed_optimizer.load_state_dict(saved[1])
    train(here, resumed, resumed_optimizer, range(3, 6))
    assert torch.equal(values_of(resumed), expected)
    sim = Simulator(network(), here.size, sgd, squared_output, **options)
    for step in range(6):
        sim.step((torch.stack([batch(step, rank) for rank in range(here.size)]),))
    rows = [parameter[here.rank].detach().flatten() for parameter in sim.stack.parameters.values()]
    torch.testing.assert_close(expected, torch.cat(rows))


@pytest.mark.parametrize("transport", ["mpi", "gloo"])
def test_a_rank_that_has_joined_still_owns_its_slice(here, monkeypatch, transport):
    results = []
    for shares_memory in ("1", "0"):
        monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", shares_memory)
        hvd.init()
        model = network()
        plain = torch.optim.SGD(model.parameters(), lr=0.05)
        way = "mpi" if shares_memory == "1" else transport
        optimizer = hvd.DistributedOptimizer(plain, graph=schedule("ring", here.size), transport=way)
        train(here, model, optimizer, range(2 if here.rank == 1 else 5))
        hvd.join()
        results.append(values_of(model))
        hvd.shutdown()
    torch.testing.assert_close(*results)


@pytest.mark.parametrize("overlaps", [False, True])
def test_blocks_connect_and_close_by_nccl_while_a_rank_has_joined(here, monkeypatch, overlaps):
    pretend_nodes(monkeypatch, range(here.size))
    graphs = [complete(here.size), ring(here.size), ring(here.size), star(here.size)]
    graph = FunctionSchedule("thinning", here.size, lambda round, epoch: graphs[round % len(graphs)])

    def train_unevenly(model, transport):
        plain = torch.optim.SGD(model.parameters(), lr=0.05)
        overlap = model if overlaps else None
        optimizer = hvd.DistributedOptimizer(plain, graph=graph, transport=transport, overlap=overlap)
        for step in range(1 if here.rank == 1 else 4):
            for parameter in model.parameters():
                parameter.grad = torch.full(parameter.shape, float(here.rank**2 + step))
            optimizer.step()
        hvd.join()
        return values_of(model)

    hvd.init()
    expected = train_unevenly(network(), "mpi")
    hvd.shutdown()
    hvd.init()
    on_gpu = network()
    # As on a GPU, the host must not wait inside a background transfer, where it could not ask a rank that has joined.
    streams = Streams(monkeypatch)
    with strict_groups(worlds.current(), monkeypatch, streams) as groups, streams.late(own=False, others=True):
        result = train_unevenly(on_gpu, "nccl")
    assert groups[0].operations
    assert not groups[0].subgroups
    torch.testing.assert_close(result, expected)
