"""The default learning rate follows the effective number of neighbors, and stored runs keep their schedule."""

import json

import numpy as np
import pytest
import yaml

from hvd_gossip import graphs
from hvd_gossip.algorithms import algorithm
from hvd_gossip.algorithms.registry import ALGORITHMS
from hvd_gossip.cli.main import main
from hvd_gossip.dbench.experiment import Experiment, run_specs
from hvd_gossip.graphs.analysis.neighbors import DECAY, effective_neighbors
from hvd_gossip.train import recipe, setup
from hvd_gossip.train.neighbors import count_neighbors
from hvd_gossip.train.options import LRScheduleConfig, OptimizerConfig, TrainConfig
from hvd_gossip.train.records import log


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def by_covariance(schedule, period):
    """Return the effective number of neighbors by its definition."""
    identity = np.eye(schedule.n)
    covariance = 0 * identity
    variances = []
    for step in range(1200):
        covariance = DECAY * covariance + (1 - DECAY) * identity
        if step % period == 0:
            matrix = schedule(step // period).matrix().toarray()
            covariance = matrix @ covariance @ matrix.T
        variances.append(covariance.trace() / schedule.n)
    return 1 / np.mean(variances[600:])


@pytest.mark.sampled(3, shift=1)
@pytest.mark.parametrize("period", [1, 4])
@pytest.mark.parametrize("spec", ["ring", "exponential", "star", "base_k:k=1", "random_ring", "periodic:period=5"])
def test_the_effective_neighbors_are_those_of_the_definition(spec, period):
    schedule = graphs.schedule(spec, 24)
    assert effective_neighbors(schedule, period=period) == pytest.approx(by_covariance(schedule, period), rel=0.03)


@pytest.mark.parametrize("n", [1, 2, 7, 96, 1008])
def test_the_complete_graph_counts_all_replicas(n):
    assert effective_neighbors(graphs.complete(n)) == n
    assert effective_neighbors(graphs.schedule("periodic:period=1", n)) == n


@pytest.mark.parametrize("name", ALGORITHMS)
def test_every_algorithm_has_its_neighbors(name):
    method = algorithm(name + ":period=4" * name.startswith("periodic"))
    on_ring = {"periodic_gossip": 6.2, "noloco": 1.8}
    without_graph = {"solo": 1, "diloco": 1.8} | dict.fromkeys(("local_sgd", "dasgd", "adaptive_period"), 25.2)
    without_graph |= dict.fromkeys(("allreduce", "gossip", "delay_by_one"), 96)
    expected = (on_ring | without_graph).get(name, 13)
    assert count_neighbors(method, graphs.schedule("ring", 96), 96)(0, 0) == expected


def test_groups_multiply_the_neighbors_and_pairs_limit_them():
    assert count_neighbors(algorithm("dpsgd"), graphs.schedule("ring", 96), 384)(0, 0) == 4 * 13
    pairs = effective_neighbors(graphs.random_matching(96))
    assert count_neighbors(algorithm("adpsgd"), graphs.schedule("complete", 96), 96)(0, 0) == pairs < 48


def rates_of(n, **options):
    """Return the learning rate of each step of a run on the digits."""
    parts = setup.build(TrainConfig(**options), n)
    config = parts.config
    steps = setup.count_steps(config, parts.task, n)
    per_epoch = steps // config.epochs
    factor = recipe.factor(config.lr, n, per_epoch, steps, averaged=parts.scaling_neighbors(per_epoch))
    return [config.lr.base * recipe.scale(config.lr, n) * factor(step) for step in range(steps)]


def test_the_factor_comes_before_the_limit_of_the_recipe():
    assert max(rates_of(96, graph="ring")) == pytest.approx(0.08)
    assert max(rates_of(96, graph="ring", lr=LRScheduleConfig(base=0.01))) == pytest.approx(0.13)
    assert max(rates_of(96, graph="ring", lr=LRScheduleConfig(base=0.01, scaling="linear"))) == pytest.approx(0.96)


@pytest.mark.parametrize("n", [8, 96])
def test_the_dense_start_of_ada_has_the_rates_of_allreduce(n):
    """The graph of 96 replicas has lost a few edges when the warmup ends."""
    assert rates_of(n, graph="ada") == pytest.approx(rates_of(n, algorithm="allreduce"), rel=0.002 * (n > 8))


@pytest.mark.parametrize("graph", ["ada", "ada:k0=95,by=round,over=20"])
def test_a_graph_that_thins_out_limits_the_rate(graph):
    rates = rates_of(96, graph=graph, lr=LRScheduleConfig(base=0.01, decay="none", warmup_epochs=0))
    assert rates == sorted(rates, reverse=True)
    assert (rates[0], rates[-1]) == pytest.approx((0.96, 0.13))


def test_the_rate_is_rescaled_for_the_replicas_that_are_left():
    config = LRScheduleConfig(scaling="effective", decay="none", on_failure="rescale")
    left = [96]
    factor = recipe.factor(config, 96, 1, 1, lambda: left[0], lambda step: 13.0)
    assert 96 * factor(0) == pytest.approx(13)
    left[0] = 5
    assert 96 * factor(0) == pytest.approx(5)


@pytest.mark.parametrize(
    ("n", "name", "scaling"), [(8, "adamw", "auto"), (8, "rprop", "auto"), (8, "sgd", "none"), (1, "sgd", "auto")]
)
def test_a_rate_that_is_not_scaled_warms_up_from_near_zero(n, name, scaling):
    optimizer = OptimizerConfig(name=name, weight_decay=0)
    rates = rates_of(n, optimizer=optimizer, lr=LRScheduleConfig(base=0.01, scaling=scaling))
    warmup = len(rates) // 10 + 1
    assert rates[:warmup] == pytest.approx([0.01 * (step + 1) / warmup for step in range(warmup)])
    assert max(rates) == 0.01


def test_the_rate_of_a_recipe_is_refused_for_another_optimizer():
    with pytest.raises(ValueError, match="0.02 of task 'digits' is meant for sgd, but the optimizer is adam. Set --lr"):
        setup.build(TrainConfig(optimizer=OptimizerConfig(name="adam")), 4)


SHORT = "simulate -n 16 --model mlp --epochs 3 --evaluate averaged --merge false --run run"


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("options", "peak", "reason"),
    [
        ("--graph ring --lr.base 0.01", 0.113, "0.01 times an effective number of neighbors of 11.3"),
        ("", 0.08, "0.005 times an effective number of neighbors of 16, within the recipe's limit of 0.08"),
        ("--lr.base 0.01 --lr.scaling sqrt", 0.04, "0.01 times 4, by lr.scaling sqrt"),
        ("--lr.base 0.001 --optimizer.name adam", 0.001, "not scaled, because adam normalizes its steps"),
    ],
)
def test_a_run_prints_its_peak_rate_and_why(tmp_path, capsys, options, peak, reason):
    main(f"{SHORT} {options}".split())
    assert f"run: peak learning rate {peak} ({reason})\n" in capsys.readouterr().out
    assert log.read(tmp_path / "run/metrics.jsonl")[1]["lr"] == pytest.approx(peak)
    assert json.loads((tmp_path / "run/about.json").read_text())["peak_lr"] == pytest.approx(peak)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--algorithm dpsgd --graph ring --lr.base 0.01", [0.01, 0.16, 0.08]),
        ("--optimizer.name adam", [0.005, 0.08, 0.04]),
        ("--lr.scaling none", [0.02, 0.02, 0.01]),
    ],
)
def test_the_command_of_a_stored_run_keeps_its_schedule(tmp_path, options, expected):
    """The folder is that of a run of release 0.6.0 that has stopped before its first checkpoint."""
    main(f"{SHORT} {options} --recipe_version 2 --run first".split())
    stored = yaml.safe_load((tmp_path / "first/config.yaml").read_text())
    del stored["lr"]["warmup_from"]
    (tmp_path / "run").mkdir()
    (tmp_path / "run/config.yaml").write_text(yaml.safe_dump(stored))
    main(f"{SHORT} {options}".split())
    assert [record["lr"] for record in log.read(tmp_path / "run/metrics.jsonl")] == pytest.approx(expected)


def test_the_grid_of_an_experiment_is_scaled_linearly_unless_it_names_a_scaling():
    implementations = {"ring": {"graph": "ring"}, "own": {"lr.scaling": "auto"}, "recipe": {"learning_rates": []}}
    specs = run_specs(Experiment("runs", implementations, [4], seeds=[1], learning_rates=[0.01]))
    assert [spec.config().lr.scaling for spec in specs] == ["linear", "auto", "auto"]
