"""Means of packed vectors in the simulator: their stages, and DiLoCo in 4 bits."""

from functools import partial

import pytest
import torch
from small_regression import batch, build_model, loss

from hvd_gossip.mixing.packed_means import stages
from hvd_gossip.sim import Simulator

SGD = partial(torch.optim.SGD, lr=0.05, momentum=0.9)


def trained(n, steps, optimizer, **options):
    sim = Simulator(build_model(width=101), n, optimizer, loss, **options)
    for step in range(steps):
        sim.step(batch(step, n))
    return sim


def final_loss(sim):
    inputs, targets = batch(10_000, 500)
    return loss(sim.stack.averaged(), inputs, targets).item()


@pytest.mark.parametrize("size", [2, 32, 33, 97, 1008, 10_000])
@pytest.mark.parametrize("ranks_per_node", [1, 8])
def test_a_rank_has_few_peers_at_any_size(size, ranks_per_node):
    plan = stages(size, tuple(rank // ranks_per_node for rank in range(size)))
    inputs = size
    for groups, _ in plan:
        assert sorted(member for group in groups for member in group) == list(range(inputs))
        inputs = len(groups)
    assert inputs == 1
    assert sum(max(map(len, groups)) - 1 for groups, _ in plan) <= (62 if size <= 1024 else 93)


def test_diloco_with_four_bits_trains_as_with_all_of_them():
    spec = "diloco:period=4,outer_momentum=0.5"
    # At a higher learning rate, this training is chaotic.
    sgd = partial(SGD, lr=0.01)
    exact = trained(4, 80, sgd, algorithm=spec)
    rounded = trained(4, 80, sgd, algorithm=spec + ",compression=int4")
    # An outer learning rate that is 3 % higher changes the loss by as much.
    assert final_loss(rounded) == pytest.approx(final_loss(exact), rel=0.03)
    # The first of the 20 averages begins with an exact mean.
    assert rounded.traffic.bytes == pytest.approx(exact.traffic.bytes * (4.375 / 64 + 1 / 20), rel=0.05)


@pytest.mark.parametrize("options", ["compression=int4", "compression=bf16", "compression=int4,delay=1"])
def test_compressed_diloco_unites_replicas_that_start_apart(options):
    sim = Simulator(build_model(width=101), 3, SGD, loss, algorithm=f"diloco:period=4,{options}")
    sim.stack.parameters["2.bias"][1] += 0.5
    for step in range(4 + sim.algorithm.delay):
        sim.step(batch(step, 3))
    assert (sim.buffers[0] == sim.buffers[0][0]).all()
