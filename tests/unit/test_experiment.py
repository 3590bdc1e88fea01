"""Experiments: the runs that they consist of, and what is refused before the first one."""

import json
import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest
import yaml

from hvd_gossip.dbench import execute, experiment_file, outdated
from hvd_gossip.dbench.experiment import command, run_specs
from hvd_gossip.dbench.tuning import current_specs, edge_notes, searches
from hvd_gossip.train import adaptive_graph

pytestmark = pytest.mark.slow

IMPLEMENTATIONS = {"C_complete": {"algorithm": "allreduce"}, "D_ring": {"graph": "ring"}}


def best_learning_rates(experiment):
    return {key: found.best.learning_rate for key, found in searches(experiment).items() if found.scores}


def written(tmp_path: Path, **changes) -> Path:
    values = {
        "folder": str(tmp_path / "runs"),
        "implementations": IMPLEMENTATIONS,
        "scales": [2, 4],
        "seeds": [1, 2, 3],
    }
    path = tmp_path / "experiment.yaml"
    path.write_text(yaml.safe_dump({**values, **changes}, sort_keys=False))
    return path


def pretend(spec, epochs=2, done=2, accuracy=0.5, metric="accuracy", loss=None):
    """A run folder as training leaves it."""
    spec.folder.mkdir(parents=True)
    (spec.folder / "config.yaml").write_text(yaml.safe_dump({"epochs": epochs}))
    about = {"task": {"metric": {"name": metric, "higher_is_better": metric == "accuracy"}}}
    (spec.folder / "about.json").write_text(json.dumps(about))
    lines = [json.dumps({"epoch": epoch + 1, metric: accuracy, "loss": loss}) + "\n" for epoch in range(done)]
    (spec.folder / "metrics.jsonl").write_text("".join(lines))


def test_every_combination_is_a_run_of_its_own(tmp_path):
    specs = run_specs(experiment_file.read(written(tmp_path)))
    assert len(specs) == len({spec.folder for spec in specs}) == 2 * 2 * 3
    assert {(spec.implementation, spec.n, spec.seed) for spec in specs} == {
        (name, n, seed) for name in IMPLEMENTATIONS for n in (2, 4) for seed in (1, 2, 3)
    }


def test_a_run_is_the_command_that_it_says(tmp_path):
    experiment = experiment_file.read(
        written(tmp_path, options={"data": {"batch_size": 8}, "merge": True}, launch="a {n} b {options}")
    )
    spec = next(spec for spec in run_specs(experiment) if (spec.implementation, spec.n, spec.seed) == ("D_ring", 4, 2))
    config = spec.config()
    assert (config.graph, config.seed, config.data.batch_size, config.merge) == ("ring", 2, 8, True)
    assert command(experiment, spec)[:5] == ["a", "4", "b", "--data.batch_size", "8"]


def test_the_best_rate_is_that_of_the_lowest_perplexity_and_never_one_that_diverged(tmp_path):
    experiment = experiment_file.read(written(tmp_path, scales=[2], learning_rates=[0.1, 0.2, 0.4], tune_by="metric"))
    for spec in run_specs(experiment):
        pretend(spec, accuracy={0.1: 90.0, 0.2: 80.0, 0.4: None}[spec.learning_rate], metric="perplexity")
    assert set(best_learning_rates(experiment).values()) == {0.2}


def test_tuning_runs_can_be_shorter_but_not_change_their_length(tmp_path):
    entries = {"scales": [2], "learning_rates": [0.1, 0.2], "options": {"epochs": 8}}
    experiment = experiment_file.read(written(tmp_path, tune_epochs=2, **entries))
    execute.lock(experiment, experiment.path).close()
    for spec in run_specs(experiment):
        pretend(spec, loss=1.0)
    assert {(spec.is_tuning, spec.options["epochs"]) for spec in current_specs(experiment)} == {(True, 2), (False, 8)}
    with pytest.raises(ValueError, match="differs in tune_epochs"):
        execute.dry_run(experiment_file.read(written(tmp_path, tune_epochs=3, **entries)))
    with pytest.raises(ValueError, match="tune_epochs requires several learning_rates"):
        experiment_file.read(written(tmp_path, tune_epochs=2))
    with pytest.raises(ValueError, match="tune_epochs cannot be combined with equal_steps"):
        experiment_file.read(written(tmp_path, tune_epochs=2, equal_steps=True, **entries))


def test_rates_are_tried_on_validation_samples_and_all_seeds_take_the_best(tmp_path):
    experiment = experiment_file.read(written(tmp_path, scales=[2], learning_rates=[0.1, 0.2, 0.4]))
    tuning = run_specs(experiment)
    assert [(spec.seed, spec.learning_rate) for spec in tuning] == [(1, rate) for rate in (0.1, 0.2, 0.4)] * 2
    assert all(spec.is_tuning and spec.config().data.validation == 0.1 for spec in tuning)
    best = {("C_complete", 0.1): 0.9, ("C_complete", 0.2): 0.9, ("D_ring", 0.4): 0.8}
    for spec in tuning[:-1]:
        pretend(spec, loss=1 - best.get((spec.implementation, spec.learning_rate), 0.5))
    # The choice is made when all rates have been tried.
    assert best_learning_rates(experiment) == {("C_complete", 2): 0.1}
    pretend(tuning[-1], loss=0.2)
    rates = best_learning_rates(experiment)
    assert rates == {("C_complete", 2): 0.1, ("D_ring", 2): 0.4}
    results = [spec for spec in run_specs(experiment, rates) if not spec.is_tuning]
    assert [(spec.implementation, spec.seed, spec.learning_rate) for spec in results] == [
        (name, seed, rates[name, 2]) for name in IMPLEMENTATIONS for seed in (1, 2, 3)
    ]
    assert all(spec.config().data.validation is None for spec in results)
    assert len({spec.folder for spec in (*tuning, *results)}) == 12


def test_a_single_learning_rate_needs_no_choice(tmp_path):
    specs = run_specs(experiment_file.read(written(tmp_path, scales=[2], learning_rates=[0.1])))
    assert [(spec.seed, spec.learning_rate, spec.is_tuning) for spec in specs] == [
        (s, 0.1, False) for s in (1, 2, 3)
    ] * 2


def test_finished_runs_are_passed_over(tmp_path, capsys):
    experiment = experiment_file.read(written(tmp_path, scales=[2], seeds=[1], launch="false {n} {options}"))
    done, half = run_specs(experiment)
    pretend(done)
    pretend(half, done=1)
    execute.dry_run(experiment)
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["false", "#", "#"]
    lines = []
    assert execute.run(experiment, lines.append) == [half]
    assert lines[0] == "1 of 2 runs are already finished"
    assert lines[1] == f"starting 1 run, 1 at a time; the first log is {execute.log_path(half)}"
    assert lines[2].startswith(f"2/2  {half.name}  FAILED with status 1, see ")


def time_estimates(monkeypatch, experiment, ended_runs):
    """Return the ends of the progress lines for runs that end as given."""

    def run_at_once(experiment, specs, limit):
        for ended in ended_runs:
            if ended.status == 0:
                shutil.rmtree(ended.spec.folder, ignore_errors=True)
                pretend(ended.spec)
            yield ended

    monkeypatch.setattr(execute, "run_at_once", run_at_once)
    experiment.path.mkdir(exist_ok=True)
    lines = []
    execute.run_all(experiment, run_specs(experiment), lines.append, execute.TimeLimit())
    return [line.rpartition(" in ")[2] for line in lines[1:]]


def test_failed_runs_do_not_shorten_the_time_that_is_left(tmp_path, monkeypatch):
    experiment = experiment_file.read(written(tmp_path, scales=[2], seeds=[1, 2], jobs=1))
    first, *others = run_specs(experiment)
    ended = [execute.EndedRun(first, 1, 0, {}), *(execute.EndedRun(spec, 0, 600, {}) for spec in others)]
    endings = time_estimates(monkeypatch, experiment, ended)
    assert endings == ["0 s", "10 min, 20 min left", "10 min, 10 min left", "10 min"]


def test_the_time_that_is_left_counts_concurrent_and_resumed_runs(tmp_path, monkeypatch):
    experiment = experiment_file.read(written(tmp_path, scales=[2], seeds=[1, 2], jobs=2, options={"epochs": 2}))
    resumed, second, third, last = run_specs(experiment)
    pretend(resumed, done=1)
    ended = [
        execute.EndedRun(resumed, 0, 300, {second.name: 300}),
        execute.EndedRun(second, 0, 600, {third.name: 300}),
        execute.EndedRun(third, 0, 600, {last.name: 300}),
        execute.EndedRun(last, 0, 600, {}),
    ]
    endings = time_estimates(monkeypatch, experiment, ended)
    assert endings == ["5 min, 15 min left", "10 min, 10 min left", "10 min, 5 min left", "10 min"]


def test_a_dry_run_says_what_a_run_would(tmp_path, capsys):
    """That all is finished, or that the folder holds another experiment and what differs."""
    experiment = experiment_file.read(written(tmp_path, scales=[2], seeds=[1]))
    for spec in run_specs(experiment):
        pretend(spec)
    execute.dry_run(experiment)
    assert capsys.readouterr().out == "# all runs are finished\n"
    execute.run(experiment, lambda text: None)
    other = experiment_file.read(written(tmp_path, scales=[2], seeds=[1], options={"epochs": 3}))
    for call in (execute.dry_run, lambda experiment: execute.run(experiment, lambda text: None)):
        with pytest.raises(
            ValueError,
            match="another experiment .see .*, which differs in options .epochs: None, now 3.. Choose another",
        ):
            call(other)


def test_a_launcher_that_is_not_there_is_told_in_the_file_of_the_run(tmp_path):
    experiment = experiment_file.read(written(tmp_path, scales=[2], seeds=[1], launch="no-such-launcher {n} {options}"))
    failed = execute.run(experiment, lambda text: None)
    assert len(failed) == 2
    assert "No such file" in execute.log_path(failed[0]).read_text()


def test_an_interrupt_ends_the_launcher_and_what_it_has_started(tmp_path, monkeypatch):
    """Also what is not a child of its own, as with a launcher that is a script."""
    note = tmp_path / "pid"
    script = tmp_path / "launcher.sh"
    script.write_text(f"#!/bin/sh\nsleep 1000 & echo $! > {note}\nwait\n")
    experiment = experiment_file.read(written(tmp_path, scales=[2], seeds=[1], launch=f"sh {script} {{n}} {{options}}"))

    def interrupted(process):
        while not note.exists() or not note.read_text():
            time.sleep(0.01)
        monkeypatch.undo()
        raise KeyboardInterrupt

    monkeypatch.setattr(subprocess.Popen, "poll", interrupted)
    with pytest.raises(KeyboardInterrupt):
        execute.run(experiment, lambda text: None)
    state = Path(f"/proc/{note.read_text().strip()}/stat")
    for _ in range(500):
        # Ended, or a zombie whose new parent has not looked yet.
        if not state.exists() or state.read_text().rpartition(")")[2].split()[0] == "Z":
            return
        time.sleep(0.01)
    pytest.fail("what the launcher has started goes on")


def test_two_experiments_in_one_folder_are_refused(tmp_path):
    one = experiment_file.read(written(tmp_path, scales=[2]))
    with execute.lock(one, tmp_path / "runs"), pytest.raises(ValueError, match="in use by another job"):
        execute.lock(one, tmp_path / "runs")
    other = experiment_file.read(written(tmp_path, scales=[2], options={"epochs": 3}))
    with pytest.raises(ValueError, match="holds the runs of another experiment"):
        execute.lock(other, tmp_path / "runs")
    execute.lock(one, tmp_path / "runs").close()


BUDGET = {"equal_bytes": True, "options": {"epochs": 2}}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"implementations": {}}, "implementations is missing"),
        ({"scales": [2, 2]}, "scales must have .* no duplicates, but got \\[2, 2\\]"),
        ({"scales": [0]}, "scales"),
        ({"scales": 4}, r"experiment.yaml: scales must be a list such as .*, but got 4"),
        ({"seed": [1]}, "seed"),
        ({"implementations": {"a/b": {}}}, "Use only letters"),
        ({"implementations": {"x": {"graph": "rng"}}}, "run x-n2-s1: .*did you mean 'ring'"),
        ({"implementations": {"x": {"graf": "ring"}}}, "yaml: implementations.x: unknown option 'graf'; did you mean"),
        (
            {"implementations": {"x": {"lr": {"decay": "cosin"}}}},
            "^[^ ]*: implementations.x: lr.decay must be .*, but got cosin",
        ),
        ({"implementations": {"x": {"graph": "hypercube"}}, "scales": [6]}, "run x-n6-s1: "),
        ({"implementations": {"x": {"seed": 4}}}, "the experiment sets seed itself"),
        ({"options": {"lr": {"base": 0.1}}}, "the experiment sets lr.base itself"),
        ({"implementations": {"x": {"lr.base": 0.1}}}, "options of x and set learning_rates at the top level"),
        ({"launch": "mpirun\u00a0-n {n} {options}"}, "special space U.00A0"),
        ({"launch": "mpirun -n 4 {options}"}, "must contain {n} and {options}"),
        ({"launch": "mpirun -n {n} {options} {queue}"}, "no other placeholder"),
        ({"launch": "mpirun -n {n} {options} {"}, "launch = .* cannot be parsed: Single"),
        ({"learning_rates": [0]}, "learning_rates"),
        ({"learning_rates": [0.1, 0.1]}, "learning_rates must .* no duplicates, but got \\[0.1, 0.1\\]"),
        ({"options": {"epoch": 1}}, "epoch"),
        ({"equal_bytes": True}, "requires the number of epochs of"),
        ({"equal_time": True, "options": {"epochs": 2}}, "equal_time cannot be used: no machine is described"),
        ({"extend_rates": 1}, "extend_rates requires at least two learning_rates"),
        ({"equal_steps": True}, "requires the number of epochs of"),
        ({"equal_steps": True, "equal_bytes": True}, "Choose one of them"),
        ({"options": {"data": {"validation": 0.1}}}, "sets data.validation itself"),
        (
            {"equal_bytes": True, "options": {"epochs": 2}, "implementations": {"a": {}, "b": {"algorithm": "solo"}}},
            "b-n2-s1: .*sends nothing",
        ),
        (
            {
                "equal_bytes": True,
                "options": {"epochs": 2},
                "implementations": {"a": {"graph": "ada_feedback:target=1"}},
            },
            "only known after training",
        ),
    ],
)
def test_impossible_experiments_are_refused_before_the_first_run(tmp_path, changes, message):
    with pytest.raises(ValueError, match=message):
        experiment_file.read(written(tmp_path, **changes))
    assert not (tmp_path / "runs").exists()


def test_rates_that_would_share_a_folder_are_refused(tmp_path):
    with pytest.raises(ValueError, match="learning_rates must differ in their first six digits"):
        experiment_file.read(written(tmp_path, learning_rates=[0.1, 0.10000001]))


def test_a_name_that_is_given_twice_is_refused(tmp_path):
    """The second would replace the first in silence, at any depth."""
    path = written(tmp_path)
    path.write_text(path.read_text() + "scales: [2]\n")
    with pytest.raises(ValueError, match="'scales' is given twice"):
        experiment_file.read(path)
    path.write_text("folder: a\nscales: [2]\nimplementations: {a: {}, b: {}, a: {graph: ring}}\n")
    with pytest.raises(ValueError, match="'a' is given twice"):
        experiment_file.read(path)


def test_files_that_hold_no_experiment(tmp_path):
    path = tmp_path / "experiment.yaml"
    with pytest.raises(ValueError, match="experiment.yaml cannot be read: No such file"):
        experiment_file.read(path)
    path.write_text("- 1")
    with pytest.raises(ValueError, match="holds a list. Expected one NAME: VALUE option"):
        experiment_file.read(path)


def test_missing_data_is_told_before_the_first_run(tmp_path):
    experiment = experiment_file.read(written(tmp_path, options={"task": "cifar10"}))
    with pytest.raises(ValueError, match="data_batch_1"):
        execute.run(experiment, lambda text: None)
    assert not (tmp_path / "runs").exists()


def epochs_of(tmp_path, implementations, n, epochs):
    options = {"equal_bytes": True, "options": {"epochs": epochs}, "scales": [n], "seeds": [1]}
    experiment = experiment_file.read(written(tmp_path, implementations=implementations, **options))
    return {spec.implementation: spec.config().epochs for spec in run_specs(experiment)}


def test_equal_bytes_are_epochs_by_what_a_step_sends(tmp_path):
    """8 replicas: a ring sends 2 vectors, one peer 1, complete and allreduce 2 * 7/8, tracking twice as many."""
    implementations = {
        "ring": {"graph": "ring"},
        "complete": {"graph": "complete"},
        "one_peer": {"graph": "one_peer_exponential"},
        "allreduce": {"algorithm": "allreduce"},
        "tracking": {"graph": "ring", "algorithm": "gradient_tracking"},
        "half": {"graph": "ring", "compression": "bf16"},
        "seldom": {"graph": "ring", "algorithm": "periodic_gossip:period=4"},
    }
    assert epochs_of(tmp_path, implementations, 8, 28) == {
        "ring": 28, "complete": 32, "one_peer": 56, "allreduce": 32, "tracking": 14, "half": 56, "seldom": 112,
    }  # fmt: skip


def test_equal_bytes_count_the_default_as_the_most_that_it_can_send(tmp_path):
    assert epochs_of(tmp_path, {"ring": {"graph": "ring"}, "default": {}}, 8, 28) == {"ring": 28, "default": 32}


def test_equal_bytes_count_gossip_between_nodes_in_four_bits(tmp_path):
    """Allreduce sends 30 * 32 bits per value. Gossip sends 4.375 per epoch with any optimizer."""
    nodes = {"clock": {"parameters": 1e6}}
    implementations = {
        "allreduce": {"algorithm": "allreduce"},
        "gossip": nodes,
        "adam": nodes | {"optimizer": {"name": "adam"}},
    }
    epochs = epochs_of(tmp_path, implementations, 4, 30)
    assert epochs == pytest.approx({"allreduce": 30, "gossip": 960 / 4.375, "adam": 960 / 4.375}, abs=2)


def test_the_momentum_correction_costs_no_bytes(tmp_path):
    corrected = {"graph": "ring", "algorithm": "dpsgd:correct_momentum=true"}
    assert epochs_of(tmp_path, {"ring": {"graph": "ring"}, "corrected": corrected}, 8, 5) == {"ring": 5, "corrected": 5}


def test_equal_bytes_follow_a_graph_that_thins_out(tmp_path):
    """Blocks of six send 2.67, 2.33 and 2.33 models, and then the ring 2: in 9 epochs as many as a ring in 9.7."""
    epochs = epochs_of(tmp_path, {"ring": {"graph": "ring"}, "Ada": {"graph": "ada:k0=6,gamma=1"}}, 48, 10)
    assert epochs == {"ring": 10, "Ada": 9}


def test_equal_steps_are_more_epochs_of_more_replicas(tmp_path):
    """Of 1,437 samples in batches of 8, 6 replicas take 30 steps in an epoch, 12 take 15, and 24 take 8."""
    changes = {"options": {"epochs": 4, "data": {"batch_size": 8}}, "scales": [6, 12, 24], "seeds": [1]}
    implementations = {"ring": {"graph": "ring"}, "half": {"graph": "ring", "data": {"batch_size": 4}}}
    path = written(tmp_path, implementations=implementations, equal_steps=True, **changes)
    epochs = {(s.implementation, s.n): s.config().epochs for s in run_specs(experiment_file.read(path))}
    assert epochs == {
        ("ring", 6): 4, ("ring", 12): 8, ("ring", 24): 15, ("half", 6): 2, ("half", 12): 4, ("half", 24): 8,
    }  # fmt: skip


def test_seldom_averages_are_counted_over_whole_periods(tmp_path):
    seldom = {f"every{p}": {"graph": "ring", "algorithm": f"periodic_gossip:period={p}"} for p in (5, 40)}
    assert epochs_of(tmp_path, {"ring": {"graph": "ring"}} | seldom, 4, 2) == {"ring": 2, "every5": 10, "every40": 80}


def test_ada_without_options_thins_out_within_equal_bytes(tmp_path):
    """Down to 4 neighbors, 12 replicas form one block and send 1.83 models, where a ring sends 2."""
    assert epochs_of(tmp_path, {"ring": {"graph": "ring"}, "Ada": {"graph": "ada"}}, 12, 20) == {"ring": 20, "Ada": 21}


def test_equal_time_is_epochs_by_the_time_of_a_step(tmp_path):
    """A model takes 1 s on a link, a step 1 s and on one replica 3: 3 + 2, 3, 3 + 0.5, 3, 1.2."""
    clock = {
        "parameters": 1e9,
        "link": "inter_node:bandwidth=4e9",
        "compute_time": "constant:seconds=1",
        "stragglers": "slow:rank=0,factor=3",
    }
    implementations = {
        "ring": {"graph": "ring"},
        "allreduce": {"algorithm": "allreduce"},
        "seldom": {"graph": "ring", "algorithm": "periodic_gossip:period=4"},
        "late": {"algorithm": "diloco:period=4,delay=2", "overlap": True},
        "adpsgd": {"graph": "ring", "algorithm": "adpsgd:rate=0.25"},
    }
    options = {"options": {"epochs": 18, "clock": clock}, "scales": [4], "seeds": [1], "equal_time": True}
    specs = run_specs(experiment_file.read(written(tmp_path, implementations=implementations, **options)))
    assert [spec.config().epochs for spec in specs] == [18, 30, 26, 30, pytest.approx(75, abs=2)]


def begin(tmp_path, **changes):
    experiment = experiment_file.read(written(tmp_path, **changes))
    execute.lock(experiment, tmp_path / "runs").close()
    return experiment


def test_an_experiment_grows_and_its_finished_runs_count(tmp_path):
    for spec in run_specs(begin(tmp_path, scales=[2], seeds=[1])):
        pretend(spec)
    more = {"D_ring": {"graph": "ring", "keep_checkpoints": 0}, "star": {"graph": "star"}}
    grown = begin(tmp_path, scales=[4, 2], seeds=[2, 1], implementations=more)
    assert [spec.name for spec in current_specs(grown) if spec.folder.exists()] == ["D_ring-n2-s1"]
    saved = experiment_file.read_copy(tmp_path / "runs")
    assert (saved.scales, saved.seeds, list(saved.implementations)) == ([2, 4], [1, 2], [*IMPLEMENTATIONS, "star"])


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("before", "changes", "what"),
    [
        ({}, {"options": {"epochs": 3}}, "options .epochs"),
        ({"implementations": {"a": {"learning_rates": [0.1, 0.2]}}}, {"seeds": [2, 1]}, "the first seed.* .a."),
        ({}, {"learning_rates": [0.1]}, "learning_rates"),
        ({"learning_rates": [0.1, 0.2]}, {"learning_rates": [0.1, 0.4]}, "learning_rates"),
        ({"learning_rates": [0.1, 0.2]}, {"seeds": [2, 1]}, "the first seed"),
        ({"learning_rates": [0.1, 0.2]}, {"tune_by": "metric"}, "tune_by"),
        (BUDGET, {"implementations": dict(reversed(IMPLEMENTATIONS.items()))}, "the first implementation"),
        (BUDGET, {"equal_bytes": False}, "equal_bytes"),
        ({"equal_steps": True, "options": {"epochs": 2}}, {"scales": [4, 2]}, "the first scale"),
    ],
)
def test_what_would_make_runs_incomparable_is_refused(tmp_path, before, changes, what):
    begin(tmp_path, **before)
    with pytest.raises(ValueError, match=f"differs in {what}.*. Choose another folder"):
        begin(tmp_path, **before | changes)


def test_a_folder_of_an_earlier_release_keeps_its_criterion_its_epochs_and_its_ada(tmp_path):
    changes = {"implementations": {"Ada": {"graph": "ada"}}, "scales": [4], "learning_rates": [0.1, 0.2], **BUDGET}
    experiment = begin(tmp_path, **changes)
    copy = tmp_path / "runs" / "experiment.yaml"
    copy.write_text(copy.read_text().replace("tune_by: loss\n", "").replace("equal_time: false\n", ""))
    for spec in run_specs(experiment):
        pretend(spec, epochs=5, done=5, accuracy=spec.learning_rate, loss=spec.learning_rate)
        (spec.folder / "config.yaml").write_text("{epochs: 5, graph: ada}")
    specs = current_specs(begin(tmp_path, **changes))
    assert [spec.options["graph"] for spec in specs] == ["ada"] * 2 + ["ada:k_min=2"] * 3
    assert {(spec.learning_rate, spec.options["epochs"]) for spec in specs[2:]} == {(0.2, 5)}
    pretend(specs[2], done=1)
    (specs[2].folder / "config.yaml").write_text("{epochs: 5, graph: 'ada:k_min=2'}")
    resumed = current_specs(begin(tmp_path, **changes))
    assert [spec.folder for spec in resumed] == [spec.folder for spec in specs]
    assert not any(adaptive_graph.choose_rule(spec.config(), 4).is_fitted for spec in resumed)


@pytest.mark.parametrize(("extend", "tried", "best"), [(0, 2, 0.2), (1, 3, 0.4), (5, 5, 0.8)])
def test_a_best_rate_at_the_edge_is_told_or_extends_the_grid(tmp_path, monkeypatch, extend, tried, best):
    def train(experiment, specs, limit):
        for spec in specs:
            pretend(spec, loss=abs(spec.learning_rate - 0.8))
            yield execute.EndedRun(spec, 0, 1.0, {})

    monkeypatch.setattr(execute, "run_at_once", train)
    changes = {"implementations": {"a": {}}, "scales": [2], "learning_rates": [0.1, 0.2], "extend_rates": extend}
    lines = []
    assert not execute.run(experiment_file.read(written(tmp_path, **changes)), lines.append)
    names = {path.name for path in (tmp_path / "runs").glob("a-*")}
    assert names == {f"a-n2-s1-lr{0.1 * 2**i:g}-tuning" for i in range(tried)} | {f"a-n2-s{s}-lr{best}" for s in "123"}
    assert (f"{best}, is the highest that was tried. Add {2 * best}" in lines[-1]) == (best < 0.8)


def test_a_dry_run_tells_the_disk_and_what_the_seeds_can_show(tmp_path, capsys):
    """The digits' model has 38,330 parameters, and as many momenta; 4 replicas keep two checkpoints."""
    changes = {"scales": [4], "seeds": [1, 2, 3, 4, 5], "jobs": 1, "launch": "hvd-gossip simulate -n {n} {options}"}
    execute.dry_run(experiment_file.read(written(tmp_path, options={"epochs": 2}, **changes)))
    *_, effort, visible = capsys.readouterr().out.splitlines()
    megabytes = float(
        re.fullmatch(r"# 10 runs take roughly \d+ \w+, \d+ at a time, and (?:up to )?([\d.]+) MB of disk", effort)[1]
    )
    assert megabytes == pytest.approx((10 * 2 + 1) * 4 * 2 * 38_330 * 4 / 1e6, rel=0.1)
    assert visible.startswith("# with 5 seeds the smallest detectable difference is 2.4 standard")
    assert not (tmp_path / "runs").exists()


def test_a_dry_run_runs_no_task_file_of_an_experiment_that_has_not_begun(tmp_path, capsys):
    (task := tmp_path / "own.py").write_text("raise SystemExit")
    execute.dry_run(experiment_file.read(written(tmp_path, options={"task": str(task)})))
    assert f"not estimated: an estimate would execute {task}" in capsys.readouterr().out


def test_an_implementation_has_its_own_scales_seeds_and_rates(tmp_path):
    own = {"graph": "ring", "scales": [8, 4], "seeds": [5], "learning_rates": [0.01]}
    path = written(tmp_path, implementations=IMPLEMENTATIONS | {"D_ring": own}, seeds=[1], learning_rates=[0.1])
    specs = run_specs(experiment_file.read(path))
    names = ["C_complete-n2-s1-lr0.1", "C_complete-n4-s1-lr0.1", "D_ring-n4-s5-lr0.01", "D_ring-n8-s5-lr0.01"]
    assert [spec.name for spec in specs] == names
    assert [spec.config().lr.base for spec in specs] == [0.1, 0.1, 0.01, 0.01]


def test_only_an_implementation_with_several_rates_is_tuned(tmp_path, capsys):
    own = {"graph": "ring", "seeds": [5], "learning_rates": [0.1, 0.2]}
    path = written(tmp_path, implementations=IMPLEMENTATIONS | {"D_ring": own}, scales=[2], seeds=[1])
    experiment = experiment_file.read(path)
    execute.dry_run(experiment)
    assert "# 4 runs take" in capsys.readouterr().out
    for spec in run_specs(experiment)[1:]:
        pretend(spec, loss=1 - spec.learning_rate)
    final = [spec.name for spec in current_specs(experiment) if not spec.is_tuning]
    assert final == ["C_complete-n2-s1", "D_ring-n2-s5-lr0.2"]


@pytest.mark.parametrize(
    ("own", "message"),
    [
        ({"seeds": []}, "implementations.D_ring.seeds must have at least one entry"),
        ({"scales": [4, 4]}, "implementations.D_ring.scales must have at least one entry and no duplicates"),
        ({"learning_rates": [-1]}, "implementations.D_ring: learning_rates must be a positive"),
        ({"lr": {"base": 0.1}}, "set learning_rates at the top level of the file or in the implementation"),
    ],
)
def test_a_bad_list_of_an_implementation_is_named(tmp_path, own, message):
    with pytest.raises(ValueError, match=message):
        experiment_file.read(written(tmp_path, implementations={"D_ring": own}))


def test_the_lists_of_an_implementation_can_grow_but_another_rate_outdates_its_runs(tmp_path):
    def begin(**own):
        experiment = experiment_file.read(written(tmp_path, implementations={"D_ring": own}))
        execute.lock(experiment, tmp_path / "runs").close()
        return experiment

    pretend(run_specs(begin(seeds=[1], learning_rates=[0.1]))[0])
    begin(seeds=[1, 2], scales=[8], learning_rates=[0.1])
    for rates in ([0.2], None):
        with pytest.raises(ValueError, match="Runs of D_ring are outdated"):
            begin(learning_rates=rates)


def test_tune_only_never_uses_the_test_set(tmp_path):
    named = IMPLEMENTATIONS | {"D_ring": {"graph": "ring", "learning_rates": [0.1]}}
    values = {"implementations": named, "scales": [2], "tune_only": True}
    with pytest.raises(ValueError, match="tune_only requires learning_rates, but C_complete has none"):
        experiment_file.read(written(tmp_path, **values))
    experiment = experiment_file.read(written(tmp_path, **values, learning_rates=[0.1, 0.2]))
    for spec in run_specs(experiment):
        pretend(spec, loss=1 - spec.learning_rate)
    assert [spec.config().data.validation for spec in current_specs(experiment)] == [0.1] * 3
    lines = []
    assert execute.run(experiment, lines.append) == []
    assert "C_complete at n = 2: learning rate 0.2 (validation loss 0.9 at 0.1, 0.8 at 0.2)" in lines


def test_groups_by_node_need_real_ranks(tmp_path):
    named = {"nodes": {"graph": "ring", "group_size": "node"}}
    experiment = experiment_file.read(written(tmp_path, implementations=named))
    assert run_specs(experiment)[0].config().group_size == "node"
    with pytest.raises(ValueError, match="a simulation has no nodes"):
        experiment_file.read(written(tmp_path, implementations=named, launch="hvd-gossip simulate -n {n} {options}"))


def test_a_spec_string_without_quotes_gets_a_hint(tmp_path):
    path = tmp_path / "plan.yaml"
    path.write_text("folder: runs\nscales: [4]\nimplementations:\n  Ada: {graph: ada:k0=10,gamma=0.02}\n")
    with pytest.raises(ValueError, match=r"'gamma=0.02'.* quote a value that has commas"):
        experiment_file.read(path)


# Searches and labels

CHOCO = {"algorithm": "choco:compressor=sign", "graph": "ring"}


def searching(tmp_path, search, **changes):
    implementations = {"choco": CHOCO | {"search": search}}
    return experiment_file.read(written(tmp_path, **{"implementations": implementations, "scales": [4], **changes}))


def test_options_and_rates_are_searched_together(tmp_path):
    search = {"algorithm": {"gamma": [0.1, 0.4]}, "optimizer.momentum": [0, 0.9]}
    experiment = searching(tmp_path, search, learning_rates=[0.1, 0.2], extend_rates=1)
    tried = current_specs(experiment)
    assert len({spec.folder for spec in tried}) == 8 and all(spec.config().data.validation for spec in tried)
    for spec in tried:
        pretend(spec, loss=0.1 if spec.name == "choco-n4-s1-lr0.2@gamma=0.4,momentum=0-tuning" else 1.0)
    (further,) = current_specs(experiment)[8:]
    assert further.name == "choco-n4-s1-lr0.4@gamma=0.4,momentum=0-tuning"
    pretend(further, loss=0.5)
    final = [spec.config() for spec in current_specs(experiment) if not spec.is_tuning]
    found = [(config.seed, config.algorithm, config.optimizer.momentum, config.lr.base) for config in final]
    assert found == [(seed, "choco:compressor=sign,gamma=0.4", 0, 0.2) for seed in (1, 2, 3)]
    notes = edge_notes({key: own.scores for key, own in searches(experiment).items()})
    assert len(notes) == 2 and "the best gamma, 0.4, is the highest" in notes[0]


def test_a_search_needs_no_learning_rates_and_keeps_the_values_that_remain(tmp_path):
    experiment = searching(tmp_path, {"algorithm.gamma": [0.1, 0.4]})
    execute.lock(experiment, tmp_path / "runs").close()
    for spec in current_specs(experiment):
        pretend(spec, loss=spec.setting[0][1])
    assert current_specs(experiment)[-1].name == "choco-n4-s3@gamma=0.1"
    pretend(current_specs(experiment)[-1])
    assert outdated.find(searching(tmp_path, {"algorithm.gamma": [0.05, 0.1, 0.4]})) == []
    (found,) = outdated.find(searching(tmp_path, {"algorithm.gamma": [0.05, 0.1]}))
    assert [folder.name for folder in found.folders] == ["choco-n4-s1@gamma=0.4-tuning", "choco-n4-s3@gamma=0.1"]


@pytest.mark.parametrize(
    ("search", "message"),
    [
        ({"algorithm": {}}, "expected options with lists"),
        ({"gamma": [0.1]}, "Write algorithm.gamma"),
        ({"algorithm.gamma": 0.1}, "must be a list"),
        ({"algorithm.gamma": [0.1, 0.1]}, "values must differ"),
        ({"algorithm.gamma": [0.1, 7]}, "gamma=7.*gamma"),
        ({"algorithm.gama": [0.1]}, "did you mean 'gamma'"),
        ({"algorithm.compressor": ["top_k"]}, "sets already"),
        ({"optimizer.momentum": ["much"]}, "momentum"),
        ({"lr.base": [0.1]}, "sets lr.base itself"),
    ],
)
def test_a_wrong_search_is_refused(tmp_path, search, message):
    with pytest.raises(ValueError, match=message):
        searching(tmp_path, search)


@pytest.mark.parametrize("entry", ["label", "search", "seeds", "scales", "learning_rates", "graph"])
def test_an_empty_entry_of_an_implementation_selects_the_default(tmp_path, entry):
    path = tmp_path / "file.yaml"
    path.write_text(f"folder: {tmp_path / 'runs'}\nscales: [2]\nimplementations:\n  a:\n    {entry}:\n")
    assert [spec.name for spec in run_specs(experiment_file.read(path))] == ["a-n2-s1", "a-n2-s2", "a-n2-s3"]


@pytest.mark.parametrize("label", ["", "two\nlines", "x" * 81, ["list"], "C_complete"])
def test_a_wrong_label_is_refused(tmp_path, label):
    with pytest.raises(ValueError, match="label"):
        experiment_file.read(written(tmp_path, implementations=IMPLEMENTATIONS | {"other": {"label": label}}))
