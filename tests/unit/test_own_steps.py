"""What the step of a user's algorithm can use: random numbers, its replica's index, shapes and quantities."""

from __future__ import annotations

import copy

import pytest
import torch
from own_steps import Drawing, GlobalNoise, WarmUp

from hvd_gossip import graphs
from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.quantities import Quantities, quantity_entries
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.sim import EventSimulator, Simulator
from hvd_gossip.sim.compute_times import ComputeTimes

BATCHES = (torch.ones(4, 1, 3),)


def simulator(method, model=None, **options):
    def sgd(parameters):
        return torch.optim.SGD(parameters, lr=0.1)

    def loss(model, inputs):
        return sum(parameter.sum() for parameter in model.parameters()) * inputs.mean()

    torch.manual_seed(0)
    return Simulator(model or torch.nn.Linear(3, 2), 4, sgd, loss, graph="ring", algorithm=method, **options)


class Calling(Algorithm):
    def __init__(self, function):
        self.function = function

    def step(self, x, local, mixer, state):
        local.update()
        self.result = self.function(x, local)


def results(function, steps=1, **options):
    sim = simulator(Calling(function), **options)
    found = []
    for _ in range(steps):
        sim.step(BATCHES)
        found.append(sim.algorithm.result)
    return found


@pytest.mark.parametrize("method", [Drawing, GlobalNoise])
def test_an_algorithm_that_draws_resumes_exactly(method):
    whole = simulator(method())
    whole.step(BATCHES)
    saved = copy.deepcopy(whole.state_dict())
    whole.step(BATCHES)
    resumed = simulator(method())
    torch.manual_seed(1)
    resumed.load_state_dict(saved)
    resumed.step(BATCHES)
    assert torch.equal(resumed.buffers[0], whole.buffers[0])


def test_numbers_differ_between_replicas_draws_steps_and_seeds():
    def draw(x, local):
        own = [local.draw(torch.rand, 2, dtype=torch.float64) for _ in range(2)]
        shared = [local.draw(torch.rand, 2, dtype=torch.float64, shared=True) for _ in range(2)]
        assert [own[0].shape, shared[0].shape] == [(4, 2), (2,)]
        return torch.vstack([*own, *shared, torch.rand(2, dtype=torch.float64)])

    numbers = torch.stack(results(draw, steps=2) + results(draw, steps=2, seed=1))
    assert len(numbers.unique()) == numbers.numel()


def test_survivors_keep_their_index_and_their_numbers():
    def look(x, local):
        return local.replica_index, local.draw(torch.rand, 2)

    sim = simulator(Calling(look), uneven=True)
    sim.keep([0, 2, 3], MatrixMixer(graphs.schedule("ring", 3)))
    sim.step((torch.ones(3, 1, 3),))
    index, numbers = sim.algorithm.result
    assert index.tolist() == [[0], [2], [3]]
    assert torch.equal(numbers, results(look)[0][1][[0, 2, 3]])


def test_unflatten_gives_views_of_the_parameters_with_any_leading_dimensions():
    model = torch.nn.Sequential(torch.nn.Conv2d(3, 2, 2), torch.nn.Linear(3, 2).double())
    sim = simulator(Calling(lambda x, local: local), model.to(memory_format=torch.channels_last))
    sim.step(BATCHES)
    local = sim.algorithm.result
    expected = list(sim.stack.parameters.values())
    assert list(map(torch.Tensor.data_ptr, local.unflatten(sim.buffers))) == [p.data_ptr() for p in expected]
    slots = [buffer[:, None].expand(-1, 5, -1) for buffer in sim.buffers]
    transposed = [buffer.T.contiguous().T for buffer in sim.buffers]
    for first, second, parameter in zip(local.unflatten(slots), local.unflatten(transposed), expected, strict=True):
        assert torch.equal(first[:, 4], parameter)
        assert torch.equal(second, parameter)
    with pytest.raises(ValueError, match="needs buffers like x"):
        local.unflatten([buffer[:, :3] for buffer in sim.buffers])


def test_a_quantity_is_the_mean_over_steps_and_scored_replicas():
    quantities = Quantities()
    quantities.add("rows", torch.tensor([[torch.nan, 0], [1, 3], [2, 2]]), (0, 1, 2))
    quantities.add("number", 1, (0, 1, 2))
    resumed = Quantities()
    resumed.load_state_dict(quantities.state_dict())
    resumed.add("rows", torch.tensor(5), (1,))
    resumed.add("number", torch.tensor([True, False]), (0, 1, 2))
    assert quantity_entries(resumed.state_dict(), unscored=[0]) == {"method/number": 0.75, "method/rows": 3.0}


@pytest.mark.parametrize(("name", "value"), [("", 1), (3, 1), ("a\nb", 1), ("a", "1"), ("a", torch.tensor(1j))])
def test_a_wrong_quantity_is_refused(name, value):
    with pytest.raises(ValueError, match=r"local\.record"):
        results(lambda x, local: local.record(name, value))


def test_each_asynchronous_replica_has_a_state_that_resumes():
    def build():
        times = ComputeTimes(4, stragglers=["slow:rank=0,factor=3"])
        return EventSimulator(simulator(WarmUp(), uneven=True), lambda rank: (torch.ones(1, 3),), times)

    whole = build()
    before = whole.sim.buffers[0][:, 0].sum()
    whole.run(10)
    resumed = build()
    resumed.load_state_dict(copy.deepcopy(whole.state_dict()))
    whole.run(10)
    resumed.run(10)
    assert torch.equal(resumed.sim.buffers[0], whole.sim.buffers[0])
    assert [state["steps"] for state in resumed.state_dict()["algorithm"]] == whole.steps.tolist()
    updates = sum(0.1 * step / 10 for count in whole.steps.tolist() for step in range(count))
    assert float(before - whole.sim.buffers[0][:, 0].sum()) == pytest.approx(updates, abs=1e-5)
