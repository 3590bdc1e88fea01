"""Delayed averages of adaptive gossip: their equation, their slow start, and the models that they train."""

from functools import partial
from itertools import pairwise

import pytest
import torch
from adaptive_reference import OPTIMIZERS, batch, build_model, flat, gradients, loss
from jobs.scripts.forced_plans import always_delay, stay_on_rung
from torch import nn

from hvd_gossip.algorithms import Algorithm, Capabilities
from hvd_gossip.algorithms.adaptive_groups import AdaptiveGroups
from hvd_gossip.algorithms.feedback.controller import Controller
from hvd_gossip.algorithms.feedback.delays import DELAY_WEIGHT, SHORT_RUN, Delays
from hvd_gossip.algorithms.feedback.ladders import BitLadder, GroupLadder
from hvd_gossip.cli.main import main
from hvd_gossip.sim import Simulator
from hvd_gossip.train.records import log

TOLERANCE = 0.01


def test_a_delayed_step_follows_its_equation_and_measures_the_point_of_its_gradient(monkeypatch):
    always_delay(monkeypatch.setattr)
    stay_on_rung(1, monkeypatch.setattr)
    sim = Simulator(build_model(), 4, OPTIMIZERS["sgd"], loss, algorithm="adaptive_groups:delay=true")
    x = flat(build_model()).repeat(4, 1)
    m = torch.zeros_like(x)
    excesses = []
    for step in range(12):
        g = gradients(x, step)
        mean = x.mean(0).expand_as(x)
        excesses.append(float(((x - mean) * g).sum()) / 4 / 2)
        m = 0.9 * (m + (x - mean) / 0.05) + g
        x = mean - 0.05 * m
        x = x if step else x.mean(0).expand_as(x)
        sim.step(batch(step, 4))
    torch.testing.assert_close(torch.stack([flat(sim.stack.replica(i)) for i in range(4)]), x)
    assert sim.feedback.excess_loss == pytest.approx(excesses[-5])


def drive(controller, excess_of, steps):
    """Return the run before each step, where each step is measured and the result is used four steps later."""
    taken = []
    for step in range(steps):
        run = controller.delays.run
        taken.append((controller.rung, TOLERANCE * excess_of(run, controller.plan.groups.size), run))
        controller.count_step()
        if step >= 4:
            level, excess, run = taken[step - 4]
            controller.observe(level, excess, decrease=5.0, steps=1, run=run)
    return [run for _, _, run in taken]


def new_controller(sizes=(2, 4, 8, 16)):
    return Controller(GroupLadder(sizes, 1, Delays(True)), TOLERANCE)


@pytest.mark.parametrize("sizes", [(2,), (2, 4, 8, 16), (16, 32)])
def test_runs_grow_step_by_step_until_no_average_blocks(sizes):
    runs = drive(new_controller(sizes), lambda run, size: 0.9 * DELAY_WEIGHT * bool(run), 200)
    assert [run for run, following in pairwise(runs) if run and not following][-3:] == [4, 7, 11]
    assert runs[-1] > 100


def test_an_excess_loss_that_grows_with_each_delay_keeps_runs_short():
    runs = drive(new_controller(), lambda run, size: 0.1 * 9.0**run if run else 0.0, 500)
    assert max(runs) == 2


def test_no_delay_is_tried_while_blocking_groups_predict_too_much_excess_loss():
    assert not any(drive(new_controller(), lambda run, size: 6 / (size - 1) * (size < 16), 500))


@pytest.mark.parametrize("ratio", [10, 60, 1000])
@pytest.mark.parametrize("ladder", [GroupLadder, BitLadder])
def test_failed_delays_are_tried_so_rarely_that_the_mean_excess_loss_stays_within_the_tolerance(ladder, ratio):
    """As with ResNet-20 at a high learning rate, where blocking averages give no hint of what a delay costs."""
    controller = Controller(ladder((2, 96), 1, Delays(True)), TOLERANCE)
    runs = drive(controller, lambda run, size: ratio * bool(run), 16_000)
    assert 0 < ratio * sum(map(bool, runs[8000:])) / 8000 < 1


@pytest.mark.parametrize(("ratio", "latest"), [(1.5 * DELAY_WEIGHT, 400), (1e300, 700)])
def test_delays_return_once_they_are_harmless(ratio, latest):
    controller = new_controller()
    drive(controller, lambda run, size: ratio * bool(run), 300)
    drive(controller, lambda run, size: 0.0, latest - 300)
    assert controller.delays.are_unlimited


def test_a_pause_of_the_delays_survives_a_checkpoint_and_older_states_have_none():
    controller = new_controller()
    drive(controller, lambda run, size: 60 * bool(run), 300)
    state = controller.state_dict()
    resumed = new_controller()
    resumed.load_state_dict(state)
    assert resumed.delays.pause == controller.delays.pause > 0
    del state["pause"]
    resumed.load_state_dict(state)
    assert resumed.delays.pause == 0


@pytest.mark.parametrize(("factor", "max_run"), [(1.5, SHORT_RUN), (3, 0)])
def test_an_unlimited_run_ends_when_the_excess_loss_rises(factor, max_run):
    controller = new_controller()
    drive(controller, lambda run, size: 2.0 * bool(run), 200)
    controller.state.window = []
    while controller.delays.are_unlimited:
        controller.observe(controller.rung, factor * DELAY_WEIGHT * TOLERANCE, 5.0, 1, run=99)
    assert (controller.delays.max_run, controller.plan.groups.size) == (max_run, 16)


def test_groups_shrink_during_an_unlimited_run():
    controller = new_controller()
    drive(controller, lambda run, size: 0.1, 300)
    assert controller.plan.is_delayed and controller.plan.groups.size == 2


@pytest.mark.sampled(6, shift=4)
@pytest.mark.parametrize("noise", [1e-3, 0.1])
@pytest.mark.parametrize("sharpness", [0.5, 1.5, 3.0])
def test_delays_stay_stable_at_learning_rates_that_only_allreduce_would_bear(sharpness, noise):
    """With momentum 0.9, allreduce is stable up to a sharpness of 3.8, and delays alone only up to 1."""

    def quadratic(model, targets):
        return (model(torch.ones(1)) - targets).square().sum() / 2

    def worst_and_last(algorithm):
        torch.manual_seed(0)
        model = nn.Linear(1, 1, bias=False)
        nn.init.constant_(model.weight, 2.0)
        sgd = partial(torch.optim.SGD, lr=sharpness, momentum=0.9)
        sim = Simulator(model, 8, sgd, quadratic, algorithm=algorithm)
        losses = torch.stack([sim.step((noise * torch.randn(8, 1),)).mean() for _ in range(600)])
        return float(losses[200:].max()), float(losses[200:].mean())

    worst, mean = worst_and_last("adaptive_groups:delay=true")
    exact_worst, exact_mean = worst_and_last("allreduce")
    assert mean < 1.5 * exact_mean + 0.06
    assert worst < 3 * exact_worst + 3


@pytest.mark.parametrize(("more", "delays"), [([], False), (["--clock.ranks_per_node=2"], True)])
def test_a_simulation_with_overlap_delays_where_its_clock_has_several_nodes(tmp_path, more, delays):
    options = ["-n", "4", "--task=digits", "--model=mlp", "--epochs=3", "--overlap=true", f"--run={tmp_path}"]
    main(["simulate", *options, *more])
    assert any(record.get("delayed_part") for record in log.read(tmp_path / "metrics.jsonl")) == delays


class CallsSuper(AdaptiveGroups):
    def step(self, x, local, mixer, state):
        return super().step(x, local, mixer, state)


def trained(algorithm, **options):
    sim = Simulator(build_model(), 4, OPTIMIZERS["adamw"], loss, algorithm=algorithm, **options)
    for step in range(40):
        sim.step(batch(step, 4))
    return sim


def test_a_subclass_that_extends_step_keeps_groups_delays_and_corrections():
    expected = trained(AdaptiveGroups(tolerance=0.05, delay=True))
    sim = trained(CallsSuper(tolerance=0.05, delay=True))
    assert torch.equal(sim.buffers[0], expected.buffers[0])
    assert 0 < sim.feedback.summary()["delayed_part"] < 1


def test_inside_another_algorithm_the_default_is_dpsgd_on_that_graph():
    class Wrapper(Algorithm):
        uses_gain = True
        capabilities = Capabilities(averages_every_step=True)

        def step(self, x, local, mixer, state):
            return AdaptiveGroups().step(x, local, mixer, state)

    expected = trained("dpsgd:gain=true", graph="ring")
    assert torch.equal(trained(Wrapper(), graph="ring").buffers[0], expected.buffers[0])
