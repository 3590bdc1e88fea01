"""Shared second moments: what the simulator's replicas keep in common."""

import copy
from functools import partial

import pytest
import torch
from small_regression import batch, build_model, loss
from torch import optim

from hvd_gossip.sim import Simulator


def warm_up(sim):
    """Take the first steps, in which a replica may have to raise a second moment to its own part of the mean."""
    for step in range(100, 110):
        sim.step(batch(step, 4))
    first, *others = sim.optimizers.all
    for other in others:
        for state, common in zip(other.state.values(), first.state.values(), strict=True):
            for name in state.keys() - {"step", "exp_avg"}:
                torch.testing.assert_close(state[name].sqrt(), common[name].sqrt(), rtol=0.5, atol=0)
                state[name].copy_(common[name])


def states(sim, name):
    return [torch.cat([state[name].flatten() for state in each.state.values()]) for each in sim.optimizers.all]


@pytest.mark.sampled(5)
@pytest.mark.parametrize("algorithm", ["gossip", "dpsgd:gain=true"])
@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (optim.AdamW, "exp_avg_sq"),
        (partial(optim.Adam, amsgrad=True, weight_decay=0.1), "max_exp_avg_sq"),
        (optim.RMSprop, "square_avg"),
        (optim.Adagrad, "sum"),
    ],
)
def test_all_replicas_have_the_same_second_moments(kind, name, algorithm):
    sim = Simulator(build_model(), 4, kind, loss, algorithm=algorithm, graph="ring", uneven=True)
    warm_up(sim)
    for step in range(10):
        sim.step(batch(step, 4))
    first, *others = states(sim, name)
    for other in others:
        torch.testing.assert_close(other, first, rtol=1e-9, atol=0)


def test_the_correction_keeps_the_sum_of_the_momenta():
    sim = Simulator(build_model(), 4, partial(optim.Adam, lr=0.03), loss, graph="ring", uneven=True)
    warm_up(sim)
    expected = sum(states(sim, "exp_avg"))
    for step in range(20):
        sim.step(batch(step, 4))
        expected = 0.9 * expected + 0.1 * torch.cat([view.sum(0).flatten() for view in sim.gradients.views])
    torch.testing.assert_close(sum(states(sim, "exp_avg")), expected)


def test_the_gain_does_not_lengthen_the_steps_of_values_without_noise():
    model = torch.nn.Linear(256, 1, bias=False)
    sim = Simulator(model, 4, optim.Adam, lambda model, x: model(x).sum(), graph="complete")
    generator = torch.Generator().manual_seed(0)
    for _ in range(150):
        gradients = torch.randn(4, 256, generator=generator)
        gradients[:, :64] = 0.01
        before = sim.stack.parameters["weight"].clone()
        sim.step((gradients,))
    assert sim.feedback.gain > 1.9
    assert (before - sim.stack.parameters["weight"])[..., :64].mean().item() == pytest.approx(1e-3, rel=0.15)


def test_weights_that_one_replica_loads_do_not_inflate_the_second_moments():
    sims = [Simulator(torch.nn.Linear(64, 1), 4, optim.Adam, lambda f, x: f(x).sum(), graph="complete") for _ in "ab"]
    for step in range(80):
        if step == 50:
            sims[0].stack.parameters["weight"][0] += 10
        for sim in sims:
            sim.step((torch.randn(4, 64, generator=torch.Generator().manual_seed(step)),))
    loaded, plain = (states(sim, "exp_avg_sq")[0].mean() for sim in sims)
    assert loaded < 1.5 * plain


def test_a_run_resumes_exactly_while_its_squares_are_delayed():
    whole, resumed = (Simulator(build_model(), 4, optim.AdamW, loss, graph="ring") for _ in "ab")
    while not whole.feedback.second_moments.delayed:
        whole.step(batch(whole.step_count, 4))
        assert whole.step_count < 30
    resumed.load_state_dict(copy.deepcopy(whole.state_dict()))
    for step in range(12):
        for sim in (whole, resumed):
            sim.step(batch(step, 4))
    assert torch.equal(resumed.buffers[0], whole.buffers[0])


def test_maximizing_the_negated_loss_is_the_same_training():
    def trained(sign, **options):
        factory = partial(optim.AdamW, lr=0.03, **options)
        sim = Simulator(build_model(), 8, factory, lambda *arguments: sign * loss(*arguments), graph="ring")
        for step in range(30):
            sim.step(batch(step, 8))
        return sim.buffers[0]

    assert torch.equal(trained(-1, maximize=True), trained(1))
