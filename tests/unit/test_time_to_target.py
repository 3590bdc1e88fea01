"""The answer of a report: times on a described machine, the order of planted studies, and false alarms."""

import csv
import json
import math
import shutil
from pathlib import Path

import numpy as np
import pytest
import yaml
from run_folders import change_records, write_experiment, write_run

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import experiment_file, modelled_time, runs
from hvd_gossip.dbench.experiment import run_specs, to_arguments
from hvd_gossip.dbench.report import connections, final_scores, groups, time_to_target
from hvd_gossip.dbench.runs import Run
from hvd_gossip.dbench.seed_noise import SeedNoise
from hvd_gossip.train.config import nested
from hvd_gossip.train.options import TrainConfig

pytestmark = pytest.mark.slow

CLOCK = {
    "parameters": 1e9,
    "link": "inter_node:bandwidth=4e9",
    "compute_time": "constant:seconds=1",
    "stragglers": "slow:rank=0,factor=3",
}


@pytest.mark.sampled(10)
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "allreduce"},
        {"graph": "ada"},
        {"graph": "one_peer_exponential", "algorithm": "dpsgd:order=awc", "overlap": True, "compression": "bf16"},
        {"algorithm": "diloco:period=3,compression=bf16"},
        {"algorithm": "dasgd:period=3,delay=2", "overlap": True},
        {"algorithm": "push_sum:stale=true", "overlap": True},
        {"graph": "ring", "algorithm": "choco:compressor=(top_k:fraction=0.1)"},
        {"graph": "ring", "group_size": 2},
        {"graph": "ring", "algorithm": "adpsgd:rate=0.25"},
        {"algorithm": "delay_by_one"},
    ],
    ids=str,
)
def test_a_run_that_is_timed_afterwards_takes_as_long_as_on_the_clock(tmp_path, options):
    shutil.copy(Path(__file__).parents[1] / "released/small_0c97a42/small.py", tmp_path)
    common = {"task": tmp_path / "small.py", "n": 8, "epochs": 6, "data.batch_size": 1, "progress": "none", **options}
    main(["simulate", *to_arguments(common | {"run": tmp_path / "plain"})])
    main(
        ["simulate", *to_arguments(common | {"run": tmp_path / "clock"} | {f"clock.{k}": v for k, v in CLOCK.items()})]
    )
    (timed,), _ = modelled_time.on_machine([runs.read(tmp_path / "plain")], CLOCK)
    assert timed.elapsed[-1] == pytest.approx(runs.read(tmp_path / "clock").elapsed[-1], rel=0.05)


def simulated(folder):
    about = json.loads((folder / "about.json").read_text())
    (folder / "about.json").write_text(json.dumps(about | {"simulated": True}))
    return folder


PLANTED = {
    "allreduce": ({"algorithm": "allreduce"}, 1.0),
    "seldom": ({"graph": "ring", "algorithm": "periodic_gossip:period=8"}, 0.5),
    "adpsgd": ({"graph": "random_matching", "algorithm": "adpsgd:rate=0.5"}, 0.7),
}
"""Options, and what a step is worth. Steps take 4.5, 3.25 and 1.2 s, and send 1.5, 0.25 and 0.5 models."""


def plant(tmp_path, **budget):
    values = {
        "folder": str(folder := tmp_path / "runs"),
        "implementations": {name: options for name, (options, _) in PLANTED.items()},
        "scales": [4],
        "seeds": [1, 2, 3, 4, 5],
        "options": {"epochs": 6, "clock": CLOCK},
    }
    (path := tmp_path / "study.yaml").write_text(yaml.safe_dump(values | budget, sort_keys=False))
    folder.mkdir()
    experiment_file.save(experiment := experiment_file.read(path), folder)
    random = np.random.default_rng(0)
    for spec in run_specs(experiment):
        config, worth = nested(spec.config()), PLANTED[spec.implementation][1]
        progress = worth * np.arange(1, config["epochs"] + 1) * random.normal(1, 0.01)
        options = {name: config[name] for name in ("graph", "algorithm", "seed", "clock")}
        simulated(write_run(spec.folder, (1 - 1 / (1 + progress)).tolist(), target=0.8, **options))
    return folder


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("equal", "order"),
    [
        ("steps", ["allreduce", "adpsgd", "seldom"]),
        ("bytes", ["seldom", "adpsgd", "allreduce"]),
        ("time", ["adpsgd", "allreduce", "seldom"]),
    ],
)
def test_planted_studies_give_the_known_order(tmp_path, equal, order):
    data = groups.load([plant(tmp_path, **{f"equal_{equal}": True})])
    rows = final_scores.numbers(data)
    assert {(row["held equal"], row["significant"]) for row in rows} == {(equal, "yes")}
    found = {"allreduce": 0.0} | {row["implementation"]: row["difference"] for row in rows}
    assert sorted(found, key=found.get, reverse=True) == order
    # The time to a target does not depend on what is held equal.
    assert time_to_target.sentences(data)[0].startswith(
        "With 4 replicas, adpsgd reaches accuracy 80 % (the target of the task) soonest"
    )


@pytest.mark.exhaustive
def test_page_and_terminal_give_the_scores_and_then_the_times_for_the_machine_that_is_given(tmp_path, capsys):
    folder, out = plant(tmp_path, equal_time=True), tmp_path / "out"
    main(["report", str(folder), "--out", str(out), "--format", "svg"])
    scores, answer = (line for line in capsys.readouterr().out.splitlines() if line.startswith("With 4 replicas"))
    assert "adpsgd has the best final accuracy" in scores and "given equal time, and also differ in steps" in scores
    assert "adpsgd reaches" in answer and "Clearly slower: allreduce" in answer
    page = (out / "report.html").read_text()
    assert page.index(scores) < page.index("<table") < page.index("Times are modeled") < page.index(answer)
    assert b"<svg" in (out / "differences.svg").read_bytes()
    with (out / "runs.csv").open() as file:
        rows = list(csv.DictReader(file))
    # 4 epochs of 10 steps of the slowest rank's 3 s, whose backward pass hides the allreduce.
    # The host's 2 s an epoch appear nowhere.
    assert len(rows) == 15 and float(rows[0]["seconds to target"]) == pytest.approx(120, rel=0.05)
    assert "training time (s)" not in (out / "budgets.csv").read_text()
    main(["recommend", "--runs", str(folder), "--slowdown", "1", "--link", "inter_node:bandwidth=1e12"])
    assert (
        capsys.readouterr().out.splitlines()[-1] == "best for 4 replicas: add --algorithm allreduce to hvd-gossip train"
    )
    main(["recommend", "--runs", str(folder), "--ranks_per_node", "2"])
    assert "assumes 160 Gbit/s inside a node" in capsys.readouterr().out.splitlines()[-1]
    main(["report", str(folder), "--clock.link", "inter_node:latency=0.5"])
    shown = capsys.readouterr().out
    assert "32 Gbit/s and 500,000 µs" in shown and "time on another machine" in shown


def test_recommend_takes_the_computation_of_a_run(tmp_path, capsys):
    main(["recommend", "ring", "--runs", str(write_run(tmp_path / "run")), "--json"])
    shown = json.loads(capsys.readouterr().out)
    assert shown["n"] == 4 and shown["assumptions"].startswith("100 ms of computation")
    assert shown["assumptions"].endswith("; 7 parameters")


def test_a_quick_method_at_equal_epochs_is_not_called_worse(tmp_path):
    folders = [
        change_records(write_run(tmp_path / f"{name}{s}", (0.3, end + s / 1e3), algorithm=name, seed=s), seconds=(t, t))
        for name, end, t in (("allreduce", 0.9, 80), ("adpsgd", 0.4, 5))
        for s in (1, 2, 3)
    ]
    data = groups.load(folders)
    assert "Ended too early to compare (use equal_time): 'adpsgd, ring'" in time_to_target.sentences(data)[0]
    (row,) = final_scores.numbers(data)
    assert (row["held equal"], row["time / baseline"], row["significant"]) == ("epochs", 0.0625, "yes")


def test_the_time_to_a_target_lies_between_two_evaluations(tmp_path):
    run = runs.read(write_run(tmp_path / "run", (None, 50, None, 30), metric="perplexity", evaluate_every=2))
    assert [time_to_target.seconds_to(run, target) for target in (60, 35, 30)] == [4, 7, 8]
    assert math.isnan(time_to_target.seconds_to(run, 29))


@pytest.mark.exhaustive
@pytest.mark.parametrize("target", [50.0, 80.0])
def test_equal_implementations_seldom_have_a_lead(target):
    """At most 5 %, though the winner is picked afterwards; half of the runs miss the higher target."""
    random, studies = np.random.default_rng(0), 300
    info = {"task": {"metric": {"name": "accuracy", "higher_is_better": True, "unit": "%"}}}

    def run(seed):
        values = 1 - 1 / (1 + np.arange(1, 9) * random.lognormal(math.log(0.5), 0.1))
        records = [{"accuracy": value, "seconds": 1.0} for value in values]
        return Run(Path(), nested(TrainConfig(n=4, seed=seed, epochs=8)), info, records)

    def has_lead():
        data = groups.ReportData([groups.Group(name, 4, list(map(run, range(3)))) for name in "abcd"], target=target)
        verdicts = time_to_target.others_by_verdict(ranked := time_to_target.arrivals(data, 4))
        return ranked[0].is_complete and any(text.startswith(("Clearly", "Missed")) for text in verdicts)

    assert np.mean([has_lead() for _ in range(studies)]) <= 0.05 + 2 * math.sqrt(0.05 * 0.95 / studies)


@pytest.mark.parametrize(("true", "spread", "low", "high"), [(0.5, 0.1, 0, 0.075), (0, 0.1, 0.99, 1), (0, 2, 0, 0.02)])
def test_equivalence_is_shown_only_where_it_holds_and_the_seeds_agree(true, spread, low, high):
    random = np.random.default_rng(1)
    results = (
        {0: dict(enumerate(random.normal(true, spread, 5))), 1: dict.fromkeys(range(5), 0.0)} for _ in range(300)
    )
    found = [final_scores.Comparison(None, None, SeedNoise(pair).difference(0, 1), 0.5) for pair in results]
    assert low <= np.mean([comparison.equivalence == "yes" for comparison in found]) <= high


def test_the_complete_graph_does_not_count_beside_allreduce(tmp_path):
    complete = change_records(write_run(tmp_path / "a", graph="complete"), neighbors_per_step=(3, 3))
    data = groups.load([complete, write_run(tmp_path / "b", algorithm="allreduce"), write_run(tmp_path / "c")])
    assert [group.implementation for group in connections.distinct(data.groups)] == [
        "allreduce (horovod)",
        "dpsgd, ring",
    ]


def test_after_rates_were_added_the_results_are_those_of_the_best(tmp_path):
    folder = write_experiment(tmp_path / "runs", tune_by="loss")
    for rate, loss in ((0.1, 3.0), (0.2, 2.0), (0.4, 1.0)):
        tuning = write_run(folder / f"Ada-n4-s1-lr{rate}-tuning", lr={"base": rate}, data={"validation": 0.1})
        change_records(tuning, loss=(loss, loss))
    for seed, rate in ((1, 0.2), (2, 0.2), (1, 0.4)):
        write_run(folder / f"Ada-n4-s{seed}-lr{rate}", lr={"base": rate}, seed=seed)
    data = groups.load([folder])
    assert [run.folder.name for run in data.runs] == ["Ada-n4-s1-lr0.4"]
    assert any("0.4, is the highest that was tried" in text for text in data.missing)


NODES = {"parameters": 1e8, "link": "inter_node:bandwidth=4e8", "ranks_per_node": 2}


def simulate_gossip(folder, clock=NODES, **options):
    options = {"n": 6, "model": "mlp", "epochs": 2, "data.batch_size": 16, "progress": "none", "run": folder} | options
    main(["simulate", *to_arguments(options | {f"clock.{name}": value for name, value in clock.items()})])
    return runs.read(folder)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "options",
    [
        {"optimizer.name": "adamw", "lr.base": 0.0003},
        {"algorithm": "gossip:tolerance=1", "compression": "none", "overlap": True},
    ],
    ids=str,
)
def test_a_run_that_is_retimed_for_its_own_nodes_takes_as_long_as_on_the_clock(tmp_path, options):
    run = simulate_gossip(tmp_path, epochs=7, **options)
    assert run.has_four_bits == ("algorithm" not in options)
    assert any(record.get("delayed_part") for record in run.records)
    # These are the default compute times, but a changed option makes the report compute the times anew.
    (timed,), _ = modelled_time.on_machine([run], {"compute_time": "constant:seconds=0.1"})
    assert timed.info["retimed"]
    assert timed.elapsed[-1] == pytest.approx(run.elapsed[-1], rel=0.05)


@pytest.mark.parametrize(("compression", "ranks_per_node"), [("none", 2), ("auto", 4)])
def test_retiming_a_run_of_ranks_notes_if_gossip_would_take_other_steps(tmp_path, compression, ranks_per_node):
    run = runs.read(write_run(tmp_path / "run", algorithm="gossip", compression=compression, graph="auto"))
    for record in run.records:
        record.update(delayed_part=0.5 * (compression == "auto"))
    (timed,), (note,) = modelled_time.on_machine([run], NODES | {"ranks_per_node": ranks_per_node})
    assert np.isfinite(timed.elapsed).all()
    assert note.endswith("exact, blocking steps" if compression == "auto" else "4 bits and late steps")
    assert not modelled_time.on_machine([run], NODES | {"ranks_per_node": 6 - ranks_per_node})[1]


def test_a_simulation_of_gossip_with_options_takes_four_bits_on_several_nodes(tmp_path):
    arguments = {"algorithm": "gossip:tolerance=0.03", "epochs": 1, "data.batch_size": 128}
    run = simulate_gossip(tmp_path, **arguments)
    assert run.config["algorithm"] == "gossip:tolerance=0.03"
    assert run.has_four_bits
    # The same command finds its run again.
    assert simulate_gossip(tmp_path, **arguments).records == run.records


def test_a_report_notes_if_the_seeds_of_an_implementation_ran_different_methods(tmp_path):
    names = ["gossip", "adaptive_groups"]
    found = [runs.read(write_run(tmp_path / str(seed), algorithm=name, seed=seed)) for seed, name in enumerate(names)]
    assert "gossip at n = 4 mixes runs of adaptive_groups and gossip" in groups.find_gaps(
        [groups.Group("gossip", 4, found, 0)]
    )
