"""Averages damage no weights: a value that no replica changes stays as it is, and large neighbors do no harm."""

import math
from functools import partial

import pytest
import torch
from torch import nn

from hvd_gossip.algorithms.registry import GOSSIP_ON_GRAPH
from hvd_gossip.sim import Simulator

REPLICAS, LENGTH = 3, 300
LATE = "gossip:delay=true,tolerance=1e6"
DILOCO = "diloco:period=3,outer_lr=1,outer_momentum=0,gain=false"
OTHERS = ["dpsgd", "d2", "dasgd:period=2", "dsgd_ac", "noloco:period=2"]
OPTIMIZERS = {"sgd": partial(torch.optim.SGD, lr=0.05, momentum=0.5), "adam": partial(torch.optim.Adam, lr=0.05)}


class Vector(nn.Module):
    def __init__(self, values):
        super().__init__()
        self.x = nn.Parameter(values.clone())

    def forward(self):
        return self.x


def masked_error(model, targets, is_trained):
    return (torch.where(is_trained, model(), targets) - targets).square().sum() / 2


def train(sim, steps, scales, is_trained):
    for step in steps:
        targets = scales * (1 + torch.randn(REPLICAS, LENGTH, generator=torch.Generator().manual_seed(step)))
        sim.step((targets.to(sim.buffers[0].dtype), is_trained.expand(REPLICAS, -1)))
    return sim.stack.parameters["x"]


def fixed_values(seed, lowest):
    """Return a vector with all kinds of value that scripts keep fixed, and a mask of the other values."""
    generator = torch.Generator().manual_seed(seed)
    kinds = torch.tensor([0.0, 0.0, 2e-6, 0.3, -1e4, -math.inf, math.inf, lowest])
    is_trained = torch.rand(LENGTH, generator=generator) < 0.6
    fixed = kinds[torch.randint(len(kinds), (LENGTH,), generator=generator)]
    return torch.where(is_trained, torch.randn(LENGTH, generator=generator), fixed), is_trained


CASES = [
    *((LATE, name, compression) for name in OPTIMIZERS for compression in ("none", "int4")),
    *((GOSSIP_ON_GRAPH, "adam", compression) for compression in ("none", "bf16", "fp16")),
    *((f"{DILOCO},compression={compression}", "sgd", "auto") for compression in ("none", "bf16", "int4")),
    *((method, "sgd", "auto") for method in OTHERS),
    ("dpsgd", "sgd", "bf16"),
]


@pytest.mark.sampled(7, shift=1)
@pytest.mark.parametrize(("method", "name", "compression"), CASES)
def test_a_value_that_no_replica_changes_stays_exactly_as_it_is(method, name, compression):
    # An allreduce divides a sum, which may overflow or be off in its last bit.
    has_allreduce = method.startswith("dasgd") or method.endswith("compression=none")
    values, is_trained = fixed_values(len(method), torch.finfo().min / (4 if has_allreduce else 1))
    optimizer = OPTIMIZERS[name]
    sim = Simulator(Vector(values), REPLICAS, optimizer, masked_error, algorithm=method, compression=compression)
    x = train(sim, range(60), 1.0, is_trained)
    torch.testing.assert_close(
        x[:, ~is_trained], values[~is_trained].expand(REPLICAS, -1), rtol=2e-7 * has_allreduce, atol=0
    )
    assert (x[:, is_trained].mean(0) - 1).abs().mean() < 0.5
    assert math.isfinite(sim.stack.consensus_distance())
    if sim.gain_loop:
        assert sim.gain_loop.state.last_used > 50
    if method == LATE:
        assert sim.feedback.summary()["delayed_part"] > 0.1


@pytest.mark.sampled(2)
@pytest.mark.parametrize("write", ["pruning of small values", "pruning", "-1e4", "-inf"])
def test_a_value_that_all_replicas_have_written_stays_too(write):
    sgd = partial(torch.optim.SGD, lr=0.05)
    sim = Simulator(Vector(torch.zeros(LENGTH)), REPLICAS, sgd, masked_error, algorithm=LATE)
    is_trained = torch.arange(LENGTH) % 100 != 37
    scales = torch.where(is_trained, 1.0, 0.01) if "small" in write else 1.0
    x = train(sim, range(59), scales, torch.tensor([True] * LENGTH))
    assert sim.feedback.is_delayed
    value = 0.0 if "pruning" in write else float(write)
    x[:, ~is_trained] = value
    for step in range(59, 85):
        train(sim, [step], scales, is_trained)
        assert (x[:, ~is_trained] == value).all()
    assert (x[:, is_trained].mean(0) - 1).abs().mean() < 0.3


def beside(neighbors, method, optimizer, steps):
    """Return a simulator whose small values have been trained beside large ones, and the places of the small ones."""
    is_small = torch.arange(LENGTH) % 8 != 3
    sim = Simulator(Vector(torch.zeros(LENGTH)), REPLICAS, optimizer, masked_error, algorithm=method)
    train(sim, range(steps), torch.where(is_small, 1.0, neighbors), torch.tensor([True] * LENGTH))
    return sim, is_small


@pytest.mark.parametrize("neighbors", [1, 1e3, 1e6, 1e12])
def test_the_error_of_four_bit_diloco_does_not_grow_with_the_neighbors(neighbors):
    exact, is_small = beside(neighbors, DILOCO, OPTIMIZERS["sgd"], 15)
    sim, _ = beside(neighbors, f"{DILOCO},compression=int4", OPTIMIZERS["sgd"], 15)
    assert (sim.stack.parameters["x"] - exact.stack.parameters["x"])[:, is_small].abs().mean() < 0.05


@pytest.mark.sampled(5)
@pytest.mark.parametrize("method", [GOSSIP_ON_GRAPH, "dpsgd:gain=true"])
@pytest.mark.parametrize("neighbors", [1, 30, 1e3, 1e8])
def test_second_moments_do_not_grow_with_the_neighbors(method, neighbors):
    sim, is_small = beside(neighbors, method, partial(torch.optim.Adam, lr=1e-6), 60)
    (state,) = sim.optimizer.state.values()
    ratios = state["exp_avg_sq"][:, is_small] / (2 * (1 - 0.999**60))
    assert 0.7 < ratios.mean() < 1.4
    assert ratios.min() > 0.3 and ratios.max() < 4


@pytest.mark.sampled(3)
@pytest.mark.parametrize("case", ["three scales", "rare gradients", "spikes"])
def test_second_moments_do_not_grow_with_neighbors_whose_sizes_are_not_known(case):
    scales = torch.ones(64)
    scales[:3] = torch.tensor([1e4, 1e3, 30.0] if case == "three scales" else [1e4, 1.0, 1.0])
    optimizer = partial(torch.optim.Adam, lr=1e-6)
    sim = Simulator(Vector(torch.zeros(64)), REPLICAS, optimizer, lambda f, g: (f() * g).sum(), graph="complete")
    generator = torch.Generator().manual_seed(0)
    expected = 0
    for step in range(100):
        gradients = scales * torch.randn(REPLICAS, 64, generator=generator)
        if case == "rare gradients":
            gradients[:, 32:] *= torch.rand(REPLICAS, 32, generator=generator) < 0.03
        if case == "spikes" and step % 40 == 20:
            gradients[0, 5:13] *= 1e4
        sim.step((gradients,))
        expected = 0.999 * expected + 0.001 * gradients.square().mean(0)
    (state,) = sim.optimizer.state.values()
    ratios = (state["exp_avg_sq"] / expected)[:, 32:]
    # The small squares span up to 24 doublings, in 6 intervals, so the nearest level is within a factor of 4.
    assert ratios.min() > 1 / 4 and ratios.max() < 4
    # The floors add a little.
    assert 0.9 < ratios.median() < 1.25
