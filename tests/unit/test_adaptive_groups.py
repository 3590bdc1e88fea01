"""Adaptive gossip in the simulator: its equations, its controller, and the models that it trains."""

import copy
import io
import re
import warnings
from functools import partial

import numpy as np
import pytest
import torch
from adaptive_reference import OPTIMIZERS, batch, build_model, flat, loss, reference
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import nn, optim

from hvd_gossip.algorithms.feedback.controller import Controller
from hvd_gossip.algorithms.feedback.delays import Delays
from hvd_gossip.algorithms.feedback.ladders import GroupLadder
from hvd_gossip.algorithms.feedback.statistics import Sampler
from hvd_gossip.algorithms.notices import describe_method
from hvd_gossip.cli.main import main
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.sim import Simulator
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.sim.event_simulator import EventSimulator
from hvd_gossip.train.optimizers import MuonWithAdamW
from hvd_gossip.train.records import log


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


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("nodes", [[0] * 8, [0] * 7, [0, 0, 1, 2, 2, 2, 3, 4]])
def test_the_simulator_equals_the_dense_reference(name, nodes):
    expected, sizes = reference(name, nodes, 48, tolerance=0.002)
    options = {"graph": GroupCycle(nodes), "algorithm": "adaptive_groups:tolerance=0.002"}
    sim = Simulator(build_model(), len(nodes), OPTIMIZERS[name], loss, **options)
    torch.testing.assert_close(train(sim, range(48)), expected, rtol=0, atol=1e-9)
    assert len(set(sizes[1:])) > 1
    assert sim.feedback.summary()["group_size"] == pytest.approx(np.mean(sizes))


@pytest.mark.parametrize("name", NORMALIZING)
@pytest.mark.usefixtures("own_squares")
def test_equal_gradients_give_the_steps_of_the_plain_optimizer(name):
    sim = Simulator(build_model(), 4, NORMALIZING[name], loss, algorithm="adaptive_groups")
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


@pytest.mark.sampled(4)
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
    assert distance("auto") == pytest.approx(allreduce, rel=0.2)
    assert distance("dpsgd:gain=true") == pytest.approx(allreduce, rel=0.2)


def test_the_gain_leaves_decoupled_weight_decay_and_parameter_groups_alone():
    model = nn.Linear(4, 4, bias=False).double()
    factory = partial(optim.AdamW, lr=0.01, weight_decay=0.3)
    sim = Simulator(model, 8, factory, lambda f, x: f(x).sum())
    options = copy.deepcopy({key: value for key, value in sim.optimizer.param_groups[0].items() if key != "params"})
    torch.manual_seed(0)
    for _ in range(20):
        # The first column has no gradient, and only decays.
        sim.step((torch.randn(8, 4).double() * torch.tensor([0, 1, 1, 1]),))
    assert sim.feedback.gain > 2
    torch.testing.assert_close(sim.stack.averaged().weight[:, 0], model.weight[:, 0] * (1 - 0.003) ** 20)
    assert {key: sim.optimizer.param_groups[0][key] for key in options} == options


def test_an_epsilon_above_the_gradients_makes_adam_linear_and_the_gain_one():
    sim = Simulator(build_model(), 8, partial(optim.Adam, eps=100.0), loss)
    train(sim, range(10))
    assert sim.feedback.gain < 1.01


@pytest.mark.sampled(2)
@pytest.mark.parametrize("method", ["auto", "adaptive_groups:tolerance=1,max_period=4", "local_sgd:gain=true"])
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
        ({"algorithm": "adaptive_groups", "graph": "ring"}, "`graph` cannot be combined with"),
        ({"algorithm": "adaptive_groups", "group_size": 2}, "`group_size` cannot be combined with"),
        ({"algorithm": "adaptive_groups:tolerance=0"}, "tolerance = 0, expected a number above 0"),
        ({"algorithm": "adaptive_groups:max_period=0.5"}, "max_period = 0.5"),
        ({"algorithm": "dpsgd:gain=2"}, "gain = 2, expected true or false"),
        ({"algorithm": "allreduce:gain=true"}, "needs no gain"),
        ({"algorithm": "periodic_gossip:period=2,base=adaptive_groups"}, "cannot wrap"),
    ],
)
def test_bad_options_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        Simulator(build_model(), 4, OPTIMIZERS["sgd"], loss, **options)


def test_an_unknown_optimizer_is_left_unscaled_until_it_says_that_it_normalizes():
    def declared(parameters):
        optimizer = optim.Rprop(parameters)
        optimizer.normalizes_gradients = True
        return optimizer

    for factory, words in ((optim.Rprop, "Rprop are not scaled"), (declared, "Rprop are scaled")):
        sim = Simulator(build_model(), 4, factory, loss, algorithm="auto" if factory is declared else "adaptive_groups")
        train(sim, range(6))
        assert (sim.feedback.gain > 1) == (factory is declared)
        assert words in describe_method(sim.method, sim.optimizer)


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


def test_longer_periods_send_less_and_stay_within_their_limit():
    sent = {}
    for period in (1, 6):
        method = f"adaptive_groups:tolerance=5,max_period={period}"
        sim = Simulator(build_model(), 4, OPTIMIZERS["sgd"], loss, algorithm=method)
        train(sim, range(120))
        assert (sim.feedback.period, sim.feedback.group_size) == (period, 2)
        sent[period] = sim.mixer.traffic.bytes
    assert sent[6] < 0.35 * sent[1]


@pytest.mark.parametrize("scale", [1e-3, 1, 1e3])
def test_the_model_is_that_of_allreduce_at_any_scale_of_the_loss(scale):
    def final_loss(method):
        factory = partial(optim.SGD, lr=0.15 / scale, momentum=0.9)
        sim = Simulator(build_model(), 32, factory, lambda *a: scale * loss(*a), algorithm=method)
        train(sim, range(80))
        with torch.no_grad():
            return float(loss(sim.stack.averaged(), *batch(999, 2000)))

    allreduce = final_loss("allreduce")
    assert final_loss("auto") < 1.02 * allreduce


def test_replicas_without_data_keep_the_mean_on_the_course_of_allreduce():
    def final_model(method):
        # The gradient of a linear loss is the same everywhere, so the means must be equal whatever the groups are.
        sim = Simulator(build_model()[0], 8, OPTIMIZERS["sgd"], lambda f, x: f(x).sum(), algorithm=method, uneven=True)
        for step in range(30):
            sim.step([(x,) if i < 8 - step % 8 else None for i, x in enumerate(batch(step, 8)[0])])
        return flat(sim.stack.averaged())

    torch.testing.assert_close(final_model("auto"), final_model("allreduce"))


def test_a_warm_restart_does_not_throw_the_replicas_apart():
    sim = Simulator(build_model(), 8, OPTIMIZERS["sgd"], loss, algorithm="adaptive_groups:tolerance=100")
    train(sim, range(30))
    usual = sim.stack.consensus_distance()
    sim.optimizer.param_groups[0]["lr"] = 1e-9
    train(sim, range(30, 33))
    sim.optimizer.param_groups[0]["lr"] = 0.05
    train(sim, range(33, 36))
    assert sim.stack.consensus_distance() < 5 * usual


def test_the_controller_follows_the_excess_loss_in_both_directions():
    controller = Controller(GroupLadder([2, 4, 8, 16, 64], 1, Delays(False)), tolerance=0.01)
    controller.count_step()

    def settle(excess_of_pairs):
        for _ in range(40):
            controller.observe(controller.rung, excess_of_pairs / (controller.plan.groups.size - 1), 5.0, 1)
        return controller.plan.groups.size

    assert [settle(excess) for excess in (0.008, 0.05, -0.03, 1e9, 0.02, 0.0)] == [2, 8, 16, 64, 4, 2]


def test_sampled_estimates_are_unbiased():
    random, lengths = np.random.default_rng(0), (3, 4096, 50_000)
    x = random.normal(size=(8, sum(lengths)))
    g = 2 * x + random.normal(size=x.shape)
    sampler, excesses = Sampler(lengths), []
    for seed in range(200):
        starts = np.cumsum([0, *lengths])
        where = np.concatenate(
            [np.arange(sum(lengths))[a:][s] for a, s in zip(starts, sampler.coordinates(seed), strict=False)]
        )
        total = sampler.contribution(g[:, where], x[:, where], x[:, where])
        assert len(total) == sampler.length < sum(lengths) / 100
        excesses.append(sampler.estimates(total / 8).excess)
    assert np.mean(excesses) == pytest.approx(((x - x.mean(0)) * g).sum() / 16, rel=0.02)


@pytest.mark.parametrize("nodes", [[0] * n for n in (2, 3, 5, 12, 37, 67)] + [[0, 1, 0, 2, 2, 2, 3, 4, 4, 1, 5]])
def test_every_level_keeps_the_mean_and_the_nodes_together_and_reaches_consensus(nodes):
    cycle, n = GroupCycle(nodes), len(nodes)
    assert cycle.sizes[-1] == n
    for level in range(len(cycle.sizes)):
        graphs = [cycle(round, level) for round in range(48)]
        assert len(set(graphs)) <= 8
        product = np.eye(n)
        for matrix in (graph.matrix().toarray() for graph in graphs):
            np.testing.assert_allclose(matrix.sum(axis=0), 1)
            if len(set(nodes)) > 1:
                np.testing.assert_allclose(matrix, matrix[[nodes.index(node) for node in nodes]])
            product = matrix @ product
        np.testing.assert_allclose(product, 1 / n, atol=1e-3)


@pytest.mark.usefixtures("blank_plots")
def test_a_run_shows_its_bits_in_its_lines_records_curves_and_report(tmp_path, capsys):
    run, page = tmp_path / "run", tmp_path / "page"
    options = ["--algorithm=adaptive_groups:bits=3", "--clock.ranks_per_node=2"]
    main(["simulate", "-n=8", "--model=mlp", "--epochs=2", *options, f"--run={run}"])
    assert re.search(r"excess loss \S+, 3 bits, \d+% delayed", capsys.readouterr().out)
    assert [record["bits"] for record in log.read(run / "metrics.jsonl")] == [3, 3]
    assert "replicas/bits" in EventAccumulator(str(run / "tensorboard")).Reload().Tags()["scalars"]
    main(["report", str(run), f"--out={page}"])
    assert "bits" in (page / "feedback.csv").read_text()


def test_a_run_shows_its_groups_in_its_lines_records_curves_and_report(tmp_path, capsys):
    run, page = tmp_path / "run", tmp_path / "page"
    main(["simulate", "-n=8", "--model=mlp", "--epochs=2", "--optimizer.name=adam", "--lr.base=0.001", f"--run={run}"])
    lines = capsys.readouterr().out
    assert "algorithm gossip; updates of Adam are scaled" in lines
    assert re.search(r"group size [\d.]+, gain [\d.]+, excess loss ", lines)
    first, last = log.read(run / "metrics.jsonl")
    assert sum(last["group_steps"].values()) == last["step"] - first["step"]
    assert last["gain"] > 1
    tags = EventAccumulator(str(run / "tensorboard")).Reload().Tags()["scalars"]
    assert {"replicas/group size", "replicas/gain", "replicas/excess loss"} <= set(tags)
    main(["report", str(run), f"--out={page}"])
    assert "excess loss" in (page / "feedback.csv").read_text()
    assert "no modeled time" not in (page / "report.html").read_text()
