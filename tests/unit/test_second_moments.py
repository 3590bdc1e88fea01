"""Shared second moments: what the simulator's replicas keep in common."""

import copy
from functools import partial

import pytest
import torch
from adaptive_reference import batch, build_model, loss
from jobs.scripts.forced_plans import always_delay
from torch import optim

from hvd_gossip.sim import Simulator


def states(sim, name):
    return [torch.cat([state[name].flatten() for state in each.state.values()]) for each in sim.optimizers.all]


@pytest.mark.parametrize("algorithm", ["auto", "dpsgd:gain=true"])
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
    sim = Simulator(build_model(), 4, kind, loss, algorithm=algorithm, uneven=True)
    for step in range(10):
        sim.step(batch(step, 4))
    first, *others = states(sim, name)
    # A replica raises a second moment that is rounded to less than its own part of the mean.
    are_same = torch.isclose(torch.stack(others), first, rtol=1e-9, atol=0)
    assert are_same.float().mean() > 0.7
    torch.testing.assert_close(torch.stack(others), first.expand(3, -1), rtol=0.2, atol=0)


def test_the_correction_keeps_the_sum_of_the_momenta():
    sim = Simulator(build_model(), 4, partial(optim.Adam, lr=0.03), loss, uneven=True)
    expected = 0
    for step in range(20):
        sim.step(batch(step, 4))
        expected = 0.9 * expected + 0.1 * torch.cat([view.sum(0).flatten() for view in sim.gradients.views])
    torch.testing.assert_close(sum(states(sim, "exp_avg")), expected)


def test_a_run_resumes_exactly_while_its_squares_are_delayed(monkeypatch):
    always_delay(monkeypatch.setattr)
    whole, resumed = (
        Simulator(build_model(), 4, optim.AdamW, loss, algorithm="adaptive_groups:delay=true") for _ in "ab"
    )
    for step in range(12):
        if step == 6:
            state = copy.deepcopy(whole.state_dict())
            assert state["feedback"]["squares"]
            resumed.load_state_dict(state)
        for sim in (whole, resumed) if step >= 6 else (whole,):
            sim.step(batch(step, 4))
    assert torch.equal(resumed.buffers[0], whole.buffers[0])


def test_maximizing_the_negated_loss_is_the_same_training():
    def trained(sign, **options):
        factory = partial(optim.AdamW, lr=0.03, **options)
        sim = Simulator(build_model(), 8, factory, lambda *arguments: sign * loss(*arguments))
        for step in range(30):
            sim.step(batch(step, 8))
        return sim.buffers[0]

    assert torch.equal(trained(-1, maximize=True), trained(1))
