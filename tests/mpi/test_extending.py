"""Methods from outside the package take the same steps on ranks as in the simulator, and resume exactly."""

from __future__ import annotations

import copy

import pytest
import torch
from extending import registered
from mistaken_methods import MISTAKES, Caching, Plain

from hvd_gossip import graphs, torch as hvd
from hvd_gossip.algorithms import Algorithm
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.sim import Simulator

METHODS = [
    ("lazy", "chordal_ring:chord=2"),
    ("clipped", "star"),
    ("clipped", "one_peer_exponential"),
    ("squeezed:compressor=int8", "ring"),
    ("sparse", "auto"),
    ("relay_sgd", "binary_tree"),
    ("deep_squeeze", "ring"),
    ("clipped_gossip:attackers=1", "ring"),
]


@pytest.fixture(autouse=True, scope="module")
def names():
    with registered():
        yield


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.02, momentum=0.5)


def loss(model, inputs):
    return (model(inputs) - 1).square().mean()


def new_model():
    torch.manual_seed(2)
    return torch.nn.Linear(8, 2, dtype=torch.float64)


def train(model, optimizer, batches):
    for batch in batches[:, hvd.rank()]:
        optimizer.step(lambda batch=batch: (optimizer.zero_grad(), loss(model, batch).backward()))


def batches(count):
    return torch.randn(count, hvd.size(), 5, 8, generator=torch.Generator().manual_seed(1), dtype=torch.float64)


@pytest.mark.sampled(5, shift=1)
@pytest.mark.parametrize("transport", ["mpi", "gloo"])
@pytest.mark.parametrize(("algorithm", "graph"), METHODS)
def test_ranks_equal_the_simulator_and_send_as_much(here, algorithm, graph, transport):
    model = new_model()
    simulator = Simulator(model, here.size, sgd, loss, graph=graph, algorithm=algorithm)
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), graph=graph, algorithm=algorithm, transport=transport)
    train(model, optimizer, batches(6))
    for batch in batches(6):
        simulator.step((batch,))
    for own, expected in zip(model.parameters(), simulator.stack.replica(here.rank).parameters(), strict=True):
        torch.testing.assert_close(own, expected, rtol=1e-9, atol=1e-9)
    assert optimizer.gossip.traffic.bytes == simulator.mixer.sent[here.rank]


@pytest.mark.sampled(8)
@pytest.mark.parametrize(("algorithm", "graph"), METHODS)
def test_a_loaded_state_continues_bit_for_bit(here, algorithm, graph):
    def build():
        model = new_model()
        return model, hvd.DistributedOptimizer(sgd(model.parameters()), graph=graph, algorithm=algorithm)

    model, optimizer = build()
    train(model, optimizer, batches(3))
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    train(model, optimizer, batches(4))
    resumed, second = build()
    resumed.load_state_dict(saved[0])
    second.load_state_dict(saved[1])
    train(resumed, second, batches(4))
    assert torch.equal(resumed.weight, model.weight)


@pytest.mark.parametrize("graph", ["star", "exponential", "random_matching", "complete"])
@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.complex64], ids=str)
def test_each_neighbor_gets_its_own_message_in_any_number_of_chunks(here, graph, dtype):
    schedule = graphs.schedule(graph, here.size)
    mixer = NeighborMixer(here, schedule, chunk_bytes=64)
    simulated = MatrixMixer(schedule)
    for number in range(3):
        topology = schedule(number)
        shape = (here.size, topology.degree, 100)
        messages = torch.randint(1, 200, shape, generator=torch.Generator().manual_seed(number)).to(dtype)
        vectors = torch.arange(here.size).to(dtype)[:, None].repeat(1, 70)
        expected = torch.zeros_like(messages[0])
        gathered = vectors[here.rank].repeat(topology.degree, 1)
        for slot, source in enumerate(topology.row(here.rank).sources.tolist()):
            expected[slot] = messages[source, topology.row(source).destinations.tolist().index(here.rank)]
            gathered[slot] = vectors[source]
        mixer.set_round(number, 0)
        simulated.set_round(number, 0)
        assert torch.equal(mixer.neighbor_alltoall([messages[here.rank]])[0], expected)
        assert torch.equal(simulated.neighbor_alltoall([messages])[0][here.rank], expected)
        assert torch.equal(mixer.neighbor_allgather([vectors[here.rank]])[0], gathered)
        assert torch.equal(simulated.neighbor_allgather([vectors])[0][here.rank], gathered)
        torch.testing.assert_close(mixer.neighbor_weights(), simulated.neighbor_weights()[here.rank])
    assert mixer.traffic.bytes == simulated.sent[here.rank]
    mixer.free()


@pytest.mark.ranks(2, 4, reason="a single rank takes plain steps")
@pytest.mark.parametrize(
    ("options", "message"),
    [({"compression": hvd.Compression.bf16}, "format of its own messages"), ({"group_size": 2}, "without group_size")],
)
def test_options_that_single_messages_would_ignore_are_refused(here, options, message):
    class Gathering(Algorithm):
        def step(self, x, local, mixer, state):
            local.update()
            mixer.neighbor_allgather(x)

    model = new_model()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), graph="ring", algorithm=Gathering(), **options)
    with pytest.raises(ValueError, match=message):
        train(model, optimizer, batches(1))


def trained_with(algorithm):
    model = new_model()
    train(model, hvd.DistributedOptimizer(sgd(model.parameters()), graph="ring", algorithm=algorithm), batches(3))
    return model


@pytest.mark.ranks(2, 4, reason="a single rank takes plain steps")
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_typical_mistake_is_named(here, mistake):
    build, message = MISTAKES[mistake]
    with pytest.raises(ValueError, match=message):
        trained_with(build())


def test_a_cache_on_self_is_accepted(here):
    torch.testing.assert_close(trained_with(Caching()).weight, trained_with(Plain()).weight)


def test_a_transformed_gradient_needs_no_declaration(here):
    class Reversed(Algorithm):
        def transform_gradient(self, x, g, local, mixer, state):
            g[0].neg_()

        def step(self, x, local, mixer, state):
            local.update()

    weight = torch.nn.Parameter(torch.zeros(2))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1), graph="ring", algorithm=Reversed())
    weight.sum().backward()
    optimizer.step()
    assert weight.tolist() == [1 if hvd.size() > 1 else -1] * 2
