"""Gossip on a graph in the simulator: its gain, and the models that it trains."""

import copy
import io
import math
import re
import warnings
from functools import partial

import numpy as np
import pytest
import torch
from small_regression import OPTIMIZERS, batch, build_model, flat, loss
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import nn, optim

from hvd_gossip.algorithms.feedback.gain import GainCap
from hvd_gossip.algorithms.feedback.statistics import Sampler
from hvd_gossip.algorithms.notices import describe_method
from hvd_gossip.algorithms.registry import GOSSIP_ON_GRAPH
from hvd_gossip.cli.main import main
from hvd_gossip.sim import Simulator
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.sim.event_simulator import EventSimulator
from hvd_gossip.train.optimizers import MuonWithAdamW
from hvd_gossip.train.records import log

GRAPH = "exponential"


class OwnAdam(optim.Adam):
    pass


NORMALIZING = {
    "adam": partial(optim.Adam, lr=1e-3),
    "adamw": partial(optim.AdamW, lr=1e-3, weight_decay=0.5),
    "subclass": partial(OwnAdam, lr=1e-3),
    "nadam": partial(optim.NAdam, lr=1e-3),
    "radam": partial(optim.RAdam, lr=1e-3),
    "adamax": partial(optim.Adamax, lr=1e-3),
    "rmsprop": partial(optim.RMSprop, lr=1e-3, momentum=0.5),
    "adagrad": partial(optim.Adagrad, lr=1e-2),
    "adafactor": partial(optim.Adafactor, lr=1e-2, weight_decay=0.05),
}
if hasattr(optim, "Muon"):
    NORMALIZING["muon"] = partial(MuonWithAdamW, lr=1e-3, weight_decay=0.1)


def replicas(sim):
    return torch.stack([flat(sim.stack.replica(i)) for i in range(sim.n)])


def train(sim, steps):
    for step in steps:
        sim.step(batch(step, sim.n))
    return replicas(sim)


def through_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", NORMALIZING)
@pytest.mark.usefixtures("own_squares")
def test_equal_gradients_give_the_steps_of_the_plain_optimizer(name):
    sim = Simulator(build_model(), 4, NORMALIZING[name], loss, graph=GRAPH)
    model = build_model()
    plain = NORMALIZING[name](list(model.parameters()))
    for step in range(12):
        inputs, targets = batch(step, 1)
        sim.step((inputs.expand(4, -1, -1), targets.expand(4, -1, -1)))
        plain.zero_grad()
        loss(model, inputs[0], targets[0]).backward()
        plain.step()
    assert sim.feedback.gain == 1
    torch.testing.assert_close(replicas(sim), flat(model).expand(4, -1))


@pytest.mark.sampled(10, shift=1)
@pytest.mark.parametrize("name", NORMALIZING)
def test_the_mean_model_moves_as_far_as_that_of_allreduce(name):
    def distance(method):
        torch.manual_seed(0)
        model = nn.Linear(16, 16, bias=False)
        sim = Simulator(model, 16, NORMALIZING[name], lambda f, g: (f(torch.eye(16)) * g).sum(), algorithm=method)
        signal = 0.05 * torch.randn(16, 16)
        for _ in range(60):
            sim.step((1e-3 * (signal + torch.randn(16, 16, 16)),))
        return float((flat(sim.stack.averaged()) - flat(model)).norm())

    allreduce = distance("allreduce")
    assert distance("dpsgd") < 0.45 * allreduce
    assert distance(GOSSIP_ON_GRAPH) == pytest.approx(allreduce, rel=0.2)
    assert distance("dpsgd:gain=true") == pytest.approx(allreduce, rel=0.2)


def test_the_gain_leaves_decoupled_weight_decay_and_parameter_groups_alone():
    model = nn.Linear(4, 4, bias=False).double()
    factory = partial(optim.AdamW, lr=0.01, weight_decay=0.3)
    sim = Simulator(model, 8, factory, lambda f, x: f(x).sum(), graph=GRAPH)
    options = copy.deepcopy({key: value for key, value in sim.optimizer.param_groups[0].items() if key != "params"})
    torch.manual_seed(0)
    for _ in range(20):
        # The first column has no gradient, and only decays.
        sim.step((torch.randn(8, 4).double() * torch.tensor([0, 1, 1, 1]),))
    assert sim.feedback.gain > 2
    torch.testing.assert_close(sim.stack.averaged().weight[:, 0], model.weight[:, 0] * (1 - 0.003) ** 20)
    assert {key: sim.optimizer.param_groups[0][key] for key in options} == options


def test_an_epsilon_above_the_gradients_makes_adam_linear_and_the_gain_one():
    sim = Simulator(build_model(), 8, partial(optim.Adam, eps=100.0), loss, graph=GRAPH)
    train(sim, range(10))
    assert sim.feedback.gain < 1.01


@pytest.mark.sampled(8)
@pytest.mark.parametrize("method", [GOSSIP_ON_GRAPH, "local_sgd:gain=true"])
@pytest.mark.parametrize("stop", [0, 1, 17, 261])
def test_a_resumed_simulation_is_equal_bit_for_bit(method, stop):
    whole, resumed = (Simulator(build_model(), 6, OPTIMIZERS["adamw"], loss, algorithm=method) for _ in range(2))
    train(whole, range(stop))
    resumed.load_state_dict(through_file(whole.state_dict()))
    assert torch.equal(train(resumed, range(stop, stop + 20)), train(whole, range(stop, stop + 20)))
    assert resumed.feedback.summary() == whole.feedback.summary()


def test_a_state_of_the_previous_default_continues_with_it():
    old = Simulator(build_model(), 4, OPTIMIZERS["sgd"], loss, algorithm="dpsgd")
    train(old, range(3))
    state = {key: value for key, value in through_file(old.state_dict()).items() if key not in ("method", "feedback")}
    new = Simulator(build_model(), 4, OPTIMIZERS["sgd"], loss)
    new.load_state_dict(state)
    assert torch.equal(train(new, range(3, 9)), train(old, range(3, 9)))
    assert new.state_dict()["method"] == "dpsgd"


def test_the_papers_dpsgd_gets_a_warning_with_adam():
    with pytest.warns(UserWarning, match="AdamW are up to 2 times shorter .* 'dpsgd:gain=true'"):
        sim = Simulator(build_model(), 4, OPTIMIZERS["adamw"], loss, algorithm="dpsgd")
    assert (sim.algorithm.name, sim.feedback) == ("dpsgd", None)


@pytest.mark.parametrize(("method", "name"), [("dpsgd:gain=false", "adamw"), ("dpsgd", "sgd"), ("allreduce", "adamw")])
def test_nothing_warns_where_steps_are_long_enough_or_the_gain_is_declined(method, name):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert Simulator(build_model(), 4, OPTIMIZERS[name], loss, algorithm=method).feedback is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": "dpsgd:gain=2"}, "gain = 2, expected true or false"),
        ({"algorithm": "allreduce:gain=true"}, "needs no gain"),
    ],
)
def test_bad_options_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        Simulator(build_model(), 4, OPTIMIZERS["sgd"], loss, **options)


def test_an_unknown_optimizer_needs_to_say_whether_it_normalizes():
    sim = Simulator(build_model(), 4, optim.Rprop, loss, graph=GRAPH)
    with pytest.raises(ValueError, match="needs to know whether Rprop normalizes"):
        train(sim, range(6))
    sim.optimizer.normalizes_gradients = True
    train(sim, range(6))
    assert sim.feedback.gain > 1
    assert "Rprop are scaled" in describe_method(sim.method, sim.optimizer)


def test_simulated_adpsgd_has_the_gain_and_resumes_with_it():
    def build():
        sim = Simulator(build_model(), 4, OPTIMIZERS["adamw"], loss, algorithm="adpsgd:gain=true", uneven=True)
        times = ComputeTimes(4, stragglers=["slow:rank=0,factor=3"])

        def next_batch(rank):
            return tuple(part[rank] for part in batch(int(events.steps[rank]), 4))

        events = EventSimulator(sim, next_batch, times)
        return events

    whole, resumed = build(), build()
    whole.run(101)
    resumed.load_state_dict(through_file(whole.state_dict()))
    for events in (whole, resumed):
        events.run(100)
    assert 1.3 < whole.sim.feedback.gain <= 2
    assert torch.equal(replicas(whole.sim), replicas(resumed.sim))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("scale", [1e-3, 1, 1e3])
def test_the_model_is_that_of_allreduce_at_any_scale_of_the_loss(scale):
    def final_loss(method):
        factory = partial(optim.SGD, lr=0.15 / scale, momentum=0.9)
        sim = Simulator(build_model(), 32, factory, lambda *a: scale * loss(*a), algorithm=method)
        train(sim, range(80))
        with torch.no_grad():
            return float(loss(sim.stack.averaged(), *batch(999, 2000)))

    allreduce = final_loss("allreduce")
    assert final_loss(GOSSIP_ON_GRAPH) < 1.02 * allreduce


def test_replicas_without_data_keep_the_mean_on_the_course_of_allreduce():
    def final_model(method):
        # The gradient of a linear loss is the same everywhere, so the means must be equal whatever the graph is.
        sim = Simulator(build_model()[0], 8, OPTIMIZERS["sgd"], lambda f, x: f(x).sum(), algorithm=method, uneven=True)
        for step in range(30):
            sim.step([(x,) if i < 8 - step % 8 else None for i, x in enumerate(batch(step, 8)[0])])
        return flat(sim.stack.averaged())

    torch.testing.assert_close(final_model(GOSSIP_ON_GRAPH), final_model("allreduce"))


def test_a_warm_restart_does_not_throw_the_replicas_apart():
    sim = Simulator(build_model(), 8, OPTIMIZERS["sgd"], loss, graph="one_peer_exponential")
    train(sim, range(30))
    usual = sim.stack.consensus_distance()
    sim.optimizer.param_groups[0]["lr"] = 1e-9
    train(sim, range(30, 33))
    sim.optimizer.param_groups[0]["lr"] = 0.05
    train(sim, range(33, 36))
    assert sim.stack.consensus_distance() < 5 * usual


def test_sampled_estimates_are_unbiased():
    random, lengths = np.random.default_rng(0), (3, 4096, 50_000)
    x = random.normal(size=(8, sum(lengths)))
    g = 2 * x + random.normal(size=x.shape)
    sampler, excesses = Sampler(lengths), []
    for seed in range(200):
        starts = np.cumsum([0, *lengths])
        coordinates = zip(starts, *sampler.coordinates(seed), strict=False)
        where = np.concatenate([first + start + step * np.arange(count) for first, start, step, count in coordinates])
        total = sampler.contribution(g[:, where], x[:, where], x[:, where])
        assert len(total) == sampler.length < sum(lengths) / 100
        excesses.append(sampler.estimates(total / 8).excess)
    assert np.mean(excesses) == pytest.approx(((x - x.mean(0)) * g).sum() / 16, rel=0.02)


def test_a_run_shows_its_gain_in_its_lines_records_curves_and_report(tmp_path, capsys):
    run, page = tmp_path / "run", tmp_path / "page"
    options = ["--optimizer.name=adam", "--lr.base=0.001", "--graph=ring"]
    main(["simulate", "-n=8", "--model=mlp", "--epochs=2", *options, f"--run={run}"])
    lines = capsys.readouterr().out
    assert "updates of Adam are scaled" in lines
    assert re.search(r"gain [\d.]+", lines)
    assert log.read(run / "metrics.jsonl")[-1]["gain"] > 1
    tags = EventAccumulator(str(run / "tensorboard")).Reload().Tags()["scalars"]
    assert "replicas/gain" in tags
    main(["report", str(run), f"--out={page}"])
    assert "gain" in (page / "feedback.csv").read_text()
    assert "no modeled time" not in (page / "report.html").read_text()


def test_the_cap_does_not_depend_on_a_constant_in_the_loss():
    def final_cap(constant):
        adamw = partial(optim.AdamW, lr=0.5)
        sim = Simulator(build_model(), 16, adamw, lambda *arguments: loss(*arguments) + constant, graph="ring")
        for step in range(12):
            sim.step(batch(step, 16))
        return sim.feedback.gain_cap.value

    assert final_cap(0.0) == final_cap(1000.0) < 2


@pytest.mark.parametrize("progress", [0.0, math.inf])
@pytest.mark.parametrize(("excess", "expected"), [(0.25, 4.0), (0.35, 3.4)])
def test_a_cap_without_a_history_compares_with_the_latest_decrease(progress, excess, expected):
    cap = GainCap(progress=progress)
    cap.update(excess, decrease=1.0, steps=1, total_steps=1000, replicas=16)
    assert cap.value == pytest.approx(expected)


def test_sampling_errors_of_the_excess_loss_do_not_lower_the_cap():
    cap = GainCap()
    values = []
    for step, excess in enumerate(np.random.default_rng(0).normal(size=300), start=1):
        cap.update(excess, decrease=0.01, steps=1, total_steps=step, replicas=16)
        values.append(cap.value)
    assert np.mean(values) > 3.5
