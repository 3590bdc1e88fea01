"""Gossip without a graph in the simulator: its equations, its rule for late steps, and the models that it trains."""

import io
import math
import re
from functools import partial

import pytest
import torch
from jobs.scripts.forced_plans import always_delay, begin_early
from small_regression import OPTIMIZERS, batch, build_model, flat, gossip_reference, loss
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import nn, optim

from hvd_gossip.algorithms import algorithm, look_ahead
from hvd_gossip.algorithms.gossip import FIRST_PAUSE, LIMIT_PER_TOLERANCE, SHORT_PAUSE, Delays, Excess
from hvd_gossip.cli.main import main
from hvd_gossip.sim import Simulator
from hvd_gossip.train.optimizers import MuonWithAdamW
from hvd_gossip.train.records import log

LATE = "gossip:delay=true"
TOLERANCE = 0.015
KINDS = OPTIMIZERS | {
    "fused adam": partial(optim.Adam, lr=0.01, fused=True, amsgrad=True),
    "nadam": partial(optim.NAdam, lr=0.01),
    "radam": partial(optim.RAdam, lr=0.01),
    "adamax": partial(optim.Adamax, lr=0.01),
    "adadelta": optim.Adadelta,
    "rmsprop": partial(optim.RMSprop, lr=0.003, momentum=0.5, centered=True),
    "adagrad": partial(optim.Adagrad, lr=0.05),
    "adafactor": partial(optim.Adafactor, lr=0.01),
    "asgd": optim.ASGD,
    "rprop": optim.Rprop,
}


def replicas(sim):
    return torch.stack([flat(sim.stack.replica(i)) for i in range(sim.n)])


def train(sim, steps):
    """Return which steps were late."""
    are_late = []
    for step in steps:
        sim.step(batch(step, sim.n))
        are_late.append(sim.feedback.is_delayed)
    return are_late


def through_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("clip", [None, 0.3])
def test_the_simulator_follows_the_equations(name, clip, monkeypatch):
    begin_early(monkeypatch.setattr)
    sim = Simulator(build_model(), 3, KINDS[name], loss, algorithm=f"{LATE},tolerance=100", clip_norm=clip)
    are_late = train(sim, range(13))
    expected, common = gossip_reference(KINDS[name], 3, are_late, clip or math.inf)
    assert are_late[-1] and 3 < sum(are_late) < 11
    torch.testing.assert_close(replicas(sim), expected)
    torch.testing.assert_close(flat(sim.stack.averaged()), common)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", [*OPTIMIZERS.values(), partial(MuonWithAdamW, lr=0.01, weight_decay=0.1)])
@pytest.mark.parametrize("compression", ["none", "int4"])
def test_blocking_steps_are_those_of_the_mean(kind, compression):
    build = partial(Simulator, build_model(), 4, kind, loss, compression=compression, clip_norm=0.3)
    ours, mean = build(algorithm=LATE), build(algorithm="mean")
    assert not any(train(ours, range(10)))
    for step in range(10):
        mean.step(batch(step, 4))
    assert torch.equal(ours.buffers[0], mean.buffers[0])
    assert ours.traffic.bytes == mean.traffic.bytes


@pytest.mark.parametrize("spans_nodes", [False, True])
def test_steps_are_late_and_take_four_bits_only_between_nodes(spans_nodes):
    sim, mean = (
        Simulator(build_model(width=64), 4, optim.Adam, loss, algorithm=name) for name in ("auto", "allreduce")
    )
    if spans_nodes:
        sim.span_nodes()
    assert any(train(sim, range(FIRST_PAUSE + 10))) == spans_nodes
    mean.step(batch(0, 4))
    assert (sim.traffic.bytes / sim.step_count < 0.15 * mean.traffic.bytes) == spans_nodes


def test_looking_ahead_in_chunks_changes_no_bit_and_leaves_the_optimizer_alone(monkeypatch):
    def looked_ahead():
        model = build_model()
        optimizer = OPTIMIZERS["adamw"](model.parameters())
        loss(model, *batch(0, 1)).backward()
        optimizer.step()
        optimizer.register_step_pre_hook(lambda *_: pytest.fail("a hook has run"))
        before = through_file([optimizer.state_dict()["state"], [p.grad for p in model.parameters()]])
        look_ahead.look_ahead(optimizer, 0.5)
        after = [optimizer.state_dict()["state"], [p.grad for p in model.parameters()]]
        torch.testing.assert_close(after, before, rtol=0, atol=0)
        return flat(model)

    expected = looked_ahead()
    monkeypatch.setattr(look_ahead, "MIN_CHUNK_LENGTH", 5)
    assert torch.equal(looked_ahead(), expected)


@pytest.mark.parametrize("compression", ["none", "int4"])
def test_a_run_that_resumes_before_each_step_is_the_same(compression, monkeypatch):
    begin_early(monkeypatch.setattr)
    options = {"algorithm": f"{LATE},tolerance=0.05", "compression": compression, "clip_norm": 0.3}
    build = partial(Simulator, build_model(), 3, OPTIMIZERS["adamw"], loss, **options)
    whole, resumed = build(), build()
    for step in range(25):
        state = through_file(resumed.state_dict())
        resumed = build()
        resumed.load_state_dict(state)
        assert train(resumed, [step]) == train(whole, [step])
        assert torch.equal(resumed.buffers[0], whole.buffers[0])
    assert 0.2 < whole.feedback.summary()["delayed_part"] < 0.9


def test_hooks_and_the_scheduler_see_one_step(monkeypatch, recwarn):
    always_delay(monkeypatch.setattr)
    calls = []

    def create_optimizer(parameters):
        optimizer = OPTIMIZERS["sgd"](parameters)
        optimizer.register_step_pre_hook(lambda *_: calls.append("before"))
        optimizer.register_step_post_hook(lambda *_: calls.append("after"))
        return optimizer

    sim = Simulator(build_model(), 3, create_optimizer, loss, algorithm=LATE)
    scheduler = optim.lr_scheduler.ExponentialLR(sim.optimizer, 0.8)
    are_late = []
    for step in range(6):
        are_late += train(sim, [step])
        scheduler.step()
    assert calls == (["before"] * 3 + ["after"] * 3) * 6
    assert not recwarn
    expected, _ = gossip_reference(OPTIMIZERS["sgd"], 3, are_late, rate=lambda step: 0.05 * 0.8**step)
    torch.testing.assert_close(replicas(sim), expected)


def follow_rule(excess_of, steps):
    """Return which steps are late if the excess loss, in multiples of its limit, depends on the step and the run."""
    delays = Delays()
    are_late = []
    for step in range(steps):
        run = delays.run
        delays.count_step(delays.allows_late_step)
        are_late.append(delays.is_delayed)
        if run:
            delays.observe(Excess(run, LIMIT_PER_TOLERANCE * TOLERANCE * excess_of(step, run), 1.0), TOLERANCE)
    return are_late


def test_runs_grow_until_hardly_a_step_blocks():
    are_late = follow_rule(lambda step, run: 0.1, 1000)
    assert not any(are_late[:FIRST_PAUSE])
    assert sum(are_late[200:]) > 0.99 * 800


def test_an_excess_loss_that_grows_with_each_late_step_keeps_runs_short():
    runs = "".join(map("-L".__getitem__, follow_rule(lambda step, run: run / 4, 1000))).split("-")
    assert 2 <= max(map(len, runs)) <= 6


@pytest.mark.parametrize("ratio", [1.5, -3, 100, math.nan])
def test_harmful_late_steps_are_tried_rarely_and_return_once_they_are_harmless(ratio):
    are_late = follow_rule(lambda step, run: ratio if step < 1000 else 0.1, 3000)
    assert sum(are_late[:1000]) <= 15
    assert sum(are_late[2500:]) > 490


def test_after_anything_irregular_steps_block_and_runs_are_short_again():
    delays = Delays(pause=0, run=20, max_run=50)
    delays.interrupt()
    for _ in range(SHORT_PAUSE):
        assert not delays.allows_late_step
        delays.count_step(False)
    assert (delays.allows_late_step, delays.max_run) == (True, 1)


@pytest.mark.sampled(6, shift=3)
@pytest.mark.parametrize("noise", [1e-3, 0.1])
@pytest.mark.parametrize("sharpness", [0.5, 1.5, 3.0])
def test_late_steps_stay_stable_at_learning_rates_that_only_allreduce_would_bear(sharpness, noise):
    """With momentum 0.9, allreduce is stable up to a sharpness of 3.8, and late steps alone only up to 1."""

    def quadratic(model, targets):
        return (model(torch.ones(1)) - targets).square().sum() / 2

    def worst_and_mean(method):
        torch.manual_seed(0)
        model = nn.Linear(1, 1, bias=False)
        nn.init.constant_(model.weight, 2.0)
        sim = Simulator(model, 8, partial(optim.SGD, lr=sharpness, momentum=0.9), quadratic, algorithm=method)
        losses = torch.stack([sim.step((noise * torch.randn(8, 1),)).mean() for _ in range(600)])
        return float(losses[200:].max()), float(losses[200:].mean())

    worst, mean = worst_and_mean(LATE)
    exact_worst, exact_mean = worst_and_mean("allreduce")
    assert mean < 1.5 * exact_mean + 0.06
    assert worst < 3 * exact_worst + 3


@pytest.mark.sampled(3)
@pytest.mark.parametrize("scale", [1e-3, 1, 1e3])
def test_the_model_is_that_of_allreduce_at_any_scale_of_the_loss(scale):
    def final_loss(method):
        factory = partial(optim.SGD, lr=0.15 / scale, momentum=0.9)
        sim = Simulator(build_model(), 32, factory, lambda *a: scale * loss(*a), algorithm=method)
        for step in range(150):
            sim.step(batch(step, 32))
        with torch.no_grad():
            return float(loss(sim.stack.averaged(), *batch(999, 2000)))

    assert final_loss(LATE) < 1.02 * final_loss("allreduce")


def test_neither_the_scale_of_the_loss_nor_a_constant_changes_which_steps_are_late(monkeypatch):
    def late_steps(scale, constant):
        factory = partial(optim.SGD, lr=0.125 / scale, momentum=0.9)
        sim = Simulator(build_model(), 4, factory, lambda *a: scale * loss(*a) + constant, algorithm=LATE)
        return train(sim, range(40))

    begin_early(monkeypatch.setattr)
    expected = late_steps(1, 0)
    assert 0 < sum(expected) < 30
    assert late_steps(1, 100) == late_steps(1024, 0) == expected


def test_an_outlier_enters_the_look_ahead_with_a_few_times_the_usual_norm(monkeypatch):
    always_delay(monkeypatch.setattr)
    sim = Simulator(build_model(), 3, partial(optim.SGD, lr=0.01), loss, algorithm=LATE, clip_norm=1.0)
    train(sim, range(5))
    before = flat(sim.stack.averaged())
    inputs, targets = batch(5, 3)
    targets[1, 0] = 1e6
    sim.step((inputs, targets))
    assert sim.feedback.is_delayed
    assert (replicas(sim) - before).norm(dim=1).max() < 0.06


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": "gossip:tolerance=0.03", "graph": "ring"}, "graph.*'gossip' without options"),
        ({"algorithm": "gossip:tolerance=0.03", "group_size": 2}, "group_size.*'gossip' without options"),
        ({"algorithm": "gossip:tolerance=0"}, "tolerance = 0, expected a number above 0"),
        ({"algorithm": "gossip:delay=2"}, "delay = 2, expected true or false"),
        ({"algorithm": "gossip:bits=4"}, "bits"),
        ({"algorithm": "gossip:max_period=4"}, "max_period"),
        ({"algorithm": "adaptive_groups"}, "adaptive_groups"),
        ({"algorithm": "periodic_gossip:period=2,base=gossip"}, "cannot wrap"),
    ],
)
def test_bad_options_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        Simulator(build_model(), 4, OPTIMIZERS["sgd"], loss, **options)


def test_options_of_auto_are_refused_with_the_name_that_takes_them():
    with pytest.raises(ValueError, match="auto takes no options. Gossip does, as in 'gossip:tolerance=0.03'"):
        algorithm("auto:tolerance=1")


def test_a_state_of_dpsgd_continues_from_its_mean_with_the_options_of_gossip():
    old = Simulator(build_model(), 4, OPTIMIZERS["sgd"], loss, algorithm="dpsgd", graph="ring")
    for step in range(3):
        old.step(batch(step, 4))
    sim = Simulator(build_model(), 4, OPTIMIZERS["sgd"], loss, algorithm="gossip:tolerance=0.03")
    sim.load_state_dict(through_file(old.state_dict()))
    sim.optimizer.param_groups[0]["lr"] = 0.0
    train(sim, [3])
    assert sim.method.spec == "gossip:tolerance=0.03"
    torch.testing.assert_close(replicas(sim), flat(old.stack.averaged()).expand(4, -1))


@pytest.mark.usefixtures("blank_plots")
def test_a_run_shows_its_late_steps_in_its_lines_records_curves_and_report(tmp_path, capsys):
    run, page = tmp_path / "run", tmp_path / "page"
    main(["simulate", "-n=4", "--task=digits", "--model=mlp", "--epochs=6", "--clock.ranks_per_node=2", f"--run={run}"])
    lines = capsys.readouterr().out
    assert "the mean may arrive one step late" in lines
    assert re.search(r"excess loss \S+, [1-9]\d*% late", lines)
    assert any(record["delayed_part"] for record in log.read(run / "metrics.jsonl"))
    assert "replicas/late steps" in EventAccumulator(str(run / "tensorboard")).Reload().Tags()["scalars"]
    main(["report", str(run), f"--out={page}"])
    assert "late steps" in (page / "feedback.csv").read_text()
    assert "no modeled time" not in (page / "report.html").read_text()
