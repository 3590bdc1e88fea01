"""Delay-by-one with fresh gradients: its equation, its stable learning rates, and its time on the clock."""

import pytest
import torch
from quadratics import Quadratics, run
from small_regression import OPTIMIZERS, batch, build_model, flat, gradients, loss

from hvd_gossip.dbench.step_costs import step_costs
from hvd_gossip.sim import Simulator
from hvd_gossip.train.options import ClockConfig, TrainConfig

N = 4


def trained(optimizer, algorithm, **options):
    sim = Simulator(build_model(), N, OPTIMIZERS[optimizer], loss, algorithm=algorithm, **options)
    for step in range(10):
        sim.step(batch(step, N))
    return torch.stack([flat(sim.stack.replica(rank)) for rank in range(N)])


def test_the_steps_follow_the_equation():
    x = flat(build_model()).repeat(N, 1)
    m = torch.zeros_like(x)
    for step in range(10):
        m = 0.9 * m + gradients(x, step)
        x = x.mean(dim=0) - 0.05 * m
    torch.testing.assert_close(trained("sgd", "delay_by_one"), x, rtol=0, atol=1e-12)


def test_it_equals_adapt_with_combine_on_the_complete_graph():
    expected = trained("adamw", "dpsgd:order=awc,gain=false", graph="complete")
    torch.testing.assert_close(trained("adamw", "delay_by_one:gain=false"), expected, rtol=0, atol=1e-12)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("algorithm", "limit"), [("delay_by_one", 1.9), ("delayed:average=global", 0.1)])
def test_the_largest_stable_learning_rate_with_momentum(algorithm, limit):
    task = Quadratics(N, d=1)
    task.a.fill_(1)
    below, above = (run(algorithm, "ring", task, 2000, rate=part * limit, momentum=0.9) for part in (0.8, 1.2))
    assert (below.mean() - task.b.mean()).abs() < 1e-6
    assert above.abs().max() > 100


@pytest.mark.parametrize("options", [{"compression": "bf16"}, {"group_size": 2}], ids=str)
def test_options_that_would_have_no_effect_are_refused(options):
    with pytest.raises(ValueError, match="cannot be combined with algorithm 'delay_by_one'"):
        trained("sgd", "delay_by_one", **options)


@pytest.mark.parametrize("bandwidth", [4e9, 12e9])
def test_the_clock_overlaps_the_average_without_the_option(bandwidth):
    """The average takes 1.5 s or 0.5 s, and the computation 1 s."""

    def cost(algorithm, **options):
        clock = ClockConfig(compute_time="constant:seconds=1", link=f"inter_node:bandwidth={bandwidth}")
        return step_costs(TrainConfig(n=N, epochs=1, algorithm=algorithm, clock=clock, **options), 1e9, 100)[0]

    ours = cost("delay_by_one")
    blocking = cost("local_sgd:period=1")
    assert ours.bytes == blocking.bytes
    assert ours.seconds == pytest.approx(cost("dpsgd:order=awc", graph="complete", overlap=True).seconds, rel=1e-3)
    assert ours.seconds == pytest.approx(blocking.seconds - min(1, blocking.seconds - 1))
