"""Experiments: the runs that they consist of, and what is refused before the first one."""

import json
import subprocess
import time
from pathlib import Path

import pytest
import yaml

from hvd_gossip.dbench import execute, experiment_file
from hvd_gossip.dbench.execute import best_learning_rates
from hvd_gossip.dbench.experiment import command, run_specs

pytestmark = pytest.mark.slow

IMPLEMENTATIONS = {"C_complete": {"algorithm": "allreduce"}, "D_ring": {"graph": "ring"}}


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


def pretend(spec, epochs=2, done=2, accuracy=0.5, metric="accuracy"):
    """A run folder as training leaves it."""
    spec.folder.mkdir(parents=True)
    (spec.folder / "config.yaml").write_text(yaml.safe_dump({"epochs": epochs}))
    about = {"task": {"metric": {"name": metric, "higher_is_better": metric == "accuracy"}}}
    (spec.folder / "about.json").write_text(json.dumps(about))
    lines = [json.dumps({"epoch": epoch + 1, metric: accuracy}) + "\n" for epoch in range(done)]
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
    experiment = experiment_file.read(written(tmp_path, scales=[2], learning_rates=[0.1, 0.2, 0.4]))
    for spec in run_specs(experiment):
        pretend(spec, accuracy={0.1: 90.0, 0.2: 80.0, 0.4: None}[spec.learning_rate], metric="perplexity")
    assert set(best_learning_rates(experiment).values()) == {0.2}


def test_rates_are_tried_on_validation_samples_and_all_seeds_take_the_best(tmp_path):
    experiment = experiment_file.read(written(tmp_path, scales=[2], learning_rates=[0.1, 0.2, 0.4]))
    tuning = run_specs(experiment)
    assert [(spec.seed, spec.learning_rate) for spec in tuning] == [(1, rate) for rate in (0.1, 0.2, 0.4)] * 2
    assert all(spec.is_tuning and spec.config().data.validation == 0.1 for spec in tuning)
    best = {("C_complete", 0.1): 0.9, ("C_complete", 0.2): 0.9, ("D_ring", 0.4): 0.8}
    for spec in tuning[:-1]:
        pretend(spec, accuracy=best.get((spec.implementation, spec.learning_rate), 0.5))
    # The choice is made when all rates have been tried.
    assert best_learning_rates(experiment) == {("C_complete", 2): 0.1}
    pretend(tuning[-1], accuracy=0.8)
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
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["false"]
    lines = []
    assert execute.run(experiment, lines.append) == [half]
    assert lines[0] == "1 of 2 runs are finished already"
    assert lines[1].startswith(f"2/2  {half.name}  FAILED with status 1, see ")


def test_a_dry_run_says_what_a_run_would(tmp_path, capsys):
    """That all is finished, or that the folder holds another experiment and what differs."""
    experiment = experiment_file.read(written(tmp_path, scales=[2], seeds=[1]))
    for spec in run_specs(experiment):
        pretend(spec)
    execute.dry_run(experiment)
    assert capsys.readouterr().out == "# all runs are finished\n"
    execute.run(experiment, lambda text: None)
    other = experiment_file.read(written(tmp_path, scales=[2, 4], seeds=[1]))
    for call in (execute.dry_run, lambda experiment: execute.run(experiment, lambda text: None)):
        with pytest.raises(ValueError, match="another experiment, see .*, which differs in scales: choose another"):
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
    other = experiment_file.read(written(tmp_path, scales=[4]))
    with pytest.raises(ValueError, match="holds the runs of another experiment"):
        execute.lock(other, tmp_path / "runs")
    execute.lock(one, tmp_path / "runs").close()


BUDGET = {"equal_bytes": True, "options": {"epochs": 2}}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"implementations": {}}, "implementations are \\[\\]: expected at least one"),
        ({"scales": [2, 2]}, "scales are \\[2, 2\\]: expected at least one, each once"),
        ({"scales": [0]}, "scales"),
        ({"scales": 4}, r"experiment.yaml: got 4 for scales: expected a list, for example \[4\]"),
        ({"seed": [1]}, "seed"),
        ({"implementations": {"a/b": {}}}, "expected a name of letters"),
        ({"implementations": {"x": {"graph": "rng"}}}, "run x-n2-s1: .*did you mean 'ring'"),
        ({"implementations": {"x": {"graf": "ring"}}}, "yaml: implementations.x: unknown option 'graf'; did you mean"),
        (
            {"implementations": {"x": {"lr": {"decay": "cosin"}}}},
            "^[^ ]*: implementations.x: got cosin for lr.decay.*line 5",
        ),
        ({"implementations": {"x": {"graph": "hypercube"}}, "scales": [6]}, "run x-n6-s1: "),
        ({"implementations": {"x": {"seed": 4}}}, "the experiment sets seed itself"),
        ({"options": {"lr": {"base": 0.1}}}, "the experiment sets lr.base itself"),
        ({"implementations": {"x": {"lr.base": 0.1}}}, "options of x, and give learning_rates at the top level"),
        ({"launch": "mpirun -n 4 {options}"}, "expected {n} and {options}"),
        ({"launch": "mpirun -n {n} {options} {queue}"}, "nothing else in braces"),
        ({"launch": "mpirun -n {n} {options} {"}, "got launch = .*: Single"),
        ({"learning_rates": [0]}, "learning_rates"),
        ({"learning_rates": [0.1, 0.1]}, "learning_rates are \\[0.1, 0.1\\]: expected at least one, each once"),
        ({"options": {"epoch": 1}}, "epoch"),
        ({"equal_bytes": True}, "needs the epochs of"),
        ({"equal_steps": True}, "needs the epochs of"),
        ({"equal_steps": True, "equal_bytes": True}, "choose one of them"),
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
            "while it trains",
        ),
    ],
)
def test_impossible_experiments_are_refused_before_the_first_run(tmp_path, changes, message):
    with pytest.raises(ValueError, match=message):
        experiment_file.read(written(tmp_path, **changes))
    assert not (tmp_path / "runs").exists()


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
    with pytest.raises(ValueError, match="there is no file"):
        experiment_file.read(path)
    path.write_text("- 1")
    with pytest.raises(ValueError, match="holds a list: expected options"):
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
    """8 replicas: a ring sends 2 vectors, complete 7, one peer 1, allreduce 2 * 7/8, tracking twice as many."""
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
        "ring": 28, "complete": 8, "one_peer": 56, "allreduce": 32, "tracking": 14, "half": 56, "seldom": 112,
    }  # fmt: skip


def test_equal_bytes_follow_a_graph_that_thins_out(tmp_path):
    """Ada sends k = 6, 4, 4, 2, 2, 2, … vectors: in 6 epochs as many as a ring in 10."""
    epochs = epochs_of(tmp_path, {"ring": {"graph": "ring"}, "Ada": {"graph": "ada:k0=6,gamma=1"}}, 12, 10)
    assert epochs == {"ring": 10, "Ada": 6}


def test_equal_steps_are_more_epochs_of_more_replicas(tmp_path):
    """Of 1,437 samples in batches of 8, 6 replicas take 30 steps in an epoch, 12 take 15, and 24 take 8."""
    changes = {"options": {"epochs": 4, "data": {"batch_size": 8}}, "scales": [6, 12, 24], "seeds": [1]}
    implementations = {"ring": {"graph": "ring"}, "half": {"graph": "ring", "data": {"batch_size": 4}}}
    path = written(tmp_path, implementations=implementations, equal_steps=True, **changes)
    epochs = {(s.implementation, s.n): s.config().epochs for s in run_specs(experiment_file.read(path))}
    assert epochs == {
        ("ring", 6): 4, ("ring", 12): 8, ("ring", 24): 15, ("half", 6): 2, ("half", 12): 4, ("half", 24): 8,
    }  # fmt: skip
