"""`hvd-gossip simulate` beside `hvd-gossip train` on ranks, and experiments made of simulations."""

from __future__ import annotations

import fcntl
import importlib.util
import json
import re
import shlex
import shutil
import signal
import time
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from extending import METHODS
from harness import ROOT, SCRIPTS, SMALL, check_refusals, finish, newest_checkpoint, records

from hvd_gossip.train import norms
from hvd_gossip.train.records.checkpoint import Position

EXACT = ("epoch", "step", "lr", "neighbors_per_step")
EVALUATED = {
    "test_samples",
    "replica_test_samples",
    "metric",
    "accuracy",
    "accuracy_mean",
    "accuracy_worst",
    "accuracy_replicas",
    "loss",
    "loss_replicas",
}
CLOSE = ("train_loss", "train_loss_replicas", "loss", "loss_replicas", "consensus_distance")


@pytest.mark.sampled(5, shift=4)
@pytest.mark.parametrize(
    "options",
    [
        ["--graph", "ring"],
        ["--graph", "random_ring", "--data.dirichlet", "0.3", "--optimizer.name", "adam", "--lr.base", "0.001"],
        pytest.param(
            ["--algorithm", "allreduce"],
            marks=pytest.mark.xfail(strict=True, reason="a simulation does not count the 60 bytes of a step's vote"),
        ),
        ["--graph", "ada_feedback:target=0.002", "--algorithm", "gradient_tracking:order=atc"],
        ["--graph", "complete", "--group_size", "2", "--probe_every", "20", "--merge", "true"],
    ],
    ids=["ring", "uneven shards", "allreduce", "feedback", "groups"],
)
def test_a_simulation_records_what_ranks_record(train, simulate, tmp_path, options):
    """float32: sums in another order. What is 1e-7 apart after a step is 1e-3 apart after an epoch, 5e-2 later."""
    on_ranks, simulated = tmp_path / "ranks", tmp_path / "simulated"
    options = [*options, *SMALL, "--epochs", "2", "--norms_every", "1"]
    train(4, *options, "--run", on_ranks).check()
    simulate("-n", 4, *options, "--run", simulated).check()
    for record, expected in zip(records(simulated), records(on_ranks), strict=True):
        compare_records(record, expected)
    if "--merge" in options:
        merged, expected = (json.loads((run / "merged.json").read_text()) for run in (simulated, on_ranks))
        assert merged["loss"] == pytest.approx(expected["loss"], rel=5e-2)
        assert torch.load(simulated / "merged.pt").keys() == torch.load(on_ranks / "merged.pt").keys()
    actual, desired = (norms.read(run / "norms") for run in (simulated, on_ranks))
    assert actual.names == desired.names and actual.steps.tolist() == desired.steps.tolist()
    np.testing.assert_allclose(actual.parameters[:3], desired.parameters[:3], rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(actual.parameters, desired.parameters, rtol=1e-2, atol=1e-3)
    np.testing.assert_array_equal(np.isnan(actual.gradients), np.isnan(desired.gradients))


def compare_records(record: dict, expected: dict) -> None:
    """Compare the records of one epoch, of a simulation and of ranks."""
    assert {name: record[name] for name in EXACT} == {name: expected[name] for name in EXACT}
    # Two flags for each tensor travel with gradients on ranks.
    assert record["bytes_per_step"] == pytest.approx(expected["bytes_per_step"], rel=1e-3)
    for name in CLOSE:
        bound = 1e-3 if record["epoch"] == 1 else 5e-2
        np.testing.assert_allclose(record[name], expected[name], rtol=bound, atol=1e-5, err_msg=name)
    np.testing.assert_allclose(record["accuracy_replicas"], expected["accuracy_replicas"], atol=0.012)
    for probe, expected_probe in zip(record.get("probes", []), expected.get("probes", []), strict=True):
        assert probe == pytest.approx(expected_probe, rel=5e-2, abs=1e-9)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "method",
    [
        ["--algorithm=relay_sgd", "--graph=binary_tree"],
        ["--algorithm=deep_squeeze:compressor=fp16", "--graph=ring"],
        ["--algorithm=dpsgd", "--graph=consensus_control:target=10"],
    ],
    ids=str,
)
def test_the_example_methods_run_alike_and_resume_exactly(train, simulate, tmp_path, method):
    options = [*method, *SMALL, "--epochs=3", "--extension", METHODS / "extension.py"]
    for name, command in (("ranks", partial(train, 4)), ("simulated", partial(simulate, "-n", 4))):
        command(*options, "--run", tmp_path / name).check()
        uninterrupted = records(tmp_path / name)
        shutil.rmtree(newest_checkpoint(tmp_path / name))
        assert "2 of 3 epochs" in command(*options, "--run", tmp_path / name).out
        assert records(tmp_path / name) == uninterrupted
    for record, expected in zip(records(tmp_path / "simulated"), records(tmp_path / "ranks"), strict=True):
        compare_records(record, expected)


@pytest.mark.exhaustive
def test_a_simulation_is_resumed_bit_for_bit(simulate, tmp_path):
    run = tmp_path / "run"
    options = ["-n", 6, "--graph", "random_ring", "--epochs", 3, "--run", run]
    simulate(*options).check()
    uninterrupted = records(run)
    shutil.rmtree(newest_checkpoint(run))
    assert "2 of 3 epochs are already done" in simulate(*options).out
    assert records(run) == uninterrupted


@pytest.mark.exhaustive
def test_epochs_that_are_not_evaluated_change_nothing(cli, train, simulate, tmp_path):
    """On ranks and simulated: the same records without what is evaluated; a resumed run may evaluate more often."""
    options = ["--graph", "ring", *SMALL, "--epochs", 3]
    for every in (1, 2):
        period = ["--evaluate_every", every]
        train(2, *options, *period, "--run", tmp_path / f"ranks{every}").check()
        job = simulate("-n", 2, *options, *period, "--run", tmp_path / f"simulated{every}")
        assert job.status == 0, job.err
    for kind in ("ranks", "simulated"):
        always, sometimes = (records(tmp_path / f"{kind}{every}") for every in (1, 2))
        assert ["accuracy" in record for record in sometimes] == [False, True, True]
        for record, expected in zip(sometimes, always, strict=True):
            assert record == {name: expected[name] for name in record}
            assert expected.keys() - record.keys() == (set() if "accuracy" in record else EVALUATED)
    shutil.rmtree(newest_checkpoint(tmp_path / "simulated2"))
    job = simulate("-n", 2, *options, "--evaluate_every", 1, "--run", tmp_path / "simulated2")
    assert "2 of 3 epochs" in job.out
    table = cli(0, "report", *sorted(tmp_path.iterdir())).check()
    assert table.out.count(f"{100 * records(tmp_path / 'simulated1')[-1]['accuracy']:.2f}") >= 4


def test_an_interrupted_simulation_says_so_and_goes_on(start_cli, tmp_path):
    run = tmp_path / "run"
    process = start_cli(0, "simulate", "-n", 4, "--epochs", 400, "--run", run)
    wait_for_an_epoch(run, process)
    process.send_signal(signal.SIGINT)
    job = finish(process)
    assert job.status == 130
    assert "interrupted" in job.err and "Ctrl-C again quits" in job.err
    saved = re.search(r"after (\d+) of 400 epochs and (\d+) steps, saved in .* again to resume", job.out)
    assert newest_checkpoint(run).name == Position(int(saved[1]), int(saved[2])).folder


def wait_for_an_epoch(run: Path, process) -> None:
    while process.poll() is None and not any(run.glob("norms/*.h5")):
        time.sleep(0.05)


@pytest.mark.exhaustive
def test_ada_at_96_replicas_has_the_neighbors_of_its_formula(simulate, tmp_path):
    """`max(k0 - int(gamma e), 2)`, odd values rounded down; resumed before the last change it is the same run."""
    run = tmp_path / "run"
    options = ["-n", 96, "--graph", "ada:k0=10,gamma=1.3", *SMALL, "--epochs", 7, "--evaluate_every", 7, "--run", run]
    simulate(*options).check()
    uninterrupted = records(run)
    assert [record["neighbors_per_step"] for record in uninterrupted] == [10, 8, 8, 6, 4, 4, 2]
    shutil.rmtree(newest_checkpoint(run))
    assert "6 of 7 epochs are already done" in simulate(*options).out
    assert records(run) == uninterrupted


def test_mistakes_are_reported(commands, tmp_path):
    mistakes = {
        "The number of replicas is missing": ["--graph", "ring"],
        "did you mean 'ring'": ["-n", 4, "--graph", "rng"],
        "has no nodes. Use a number": ["-n", 4, "--group_size", "node"],
        "or a divisor of the 4 ranks": ["-n", 4, "--group_size", "3"],
        "n must be an integer from 1 to 200,000, but got 0": ["-n", 0],
        "symmetric": ["-n", 4, "--algorithm", "d2", "--graph", "ring:directed=true"],
    }
    run = ["--run", tmp_path / "run"]
    check_refusals(commands(0, *(["simulate", *options, *run] for options in mistakes.values())), list(mistakes))
    assert not (tmp_path / "run").exists()


def test_a_simulation_starts_no_mpi(run, tmp_path):
    command = ["simulate", "-n", "2", "--epochs", "1", "--run", tmp_path / "run", "--progress", "none"]
    job = run(0, SCRIPTS / "starts_no_mpi.py", *command)
    assert job.status == 0, job.err


@pytest.fixture
def experiment(python, tmp_path):
    """Write the file of an experiment that consists of simulations, and return its path."""

    def write(shell: str = "{}", **entries) -> Path:
        launch = shell.format(f"{shlex.join(python)} -m hvd_gossip simulate -n {{n}} {{options}}")
        path = tmp_path / "experiment.yaml"
        path.write_text(yaml.safe_dump({"folder": str(tmp_path / "runs"), "launch": launch, **entries}))
        return path

    return write


@pytest.mark.sampled(3, shift=1)
@pytest.mark.parametrize(
    ("number", "message"),
    [
        (signal.SIGINT, "interrupted. Run the same command again to resume from the last checkpoint."),
        (signal.SIGTERM, "ended by SIGTERM. Run the same command to resume the experiment."),
        (signal.SIGHUP, "ended by SIGHUP. Run the same command to resume the experiment."),
    ],
)
def test_an_experiment_that_is_ended_ends_what_it_has_started(start_cli, experiment, tmp_path, number, message):
    """The simulation is the child of a shell, as that of a launcher; it leaves its folder to the next one."""
    implementations = {"D_ring": {"graph": "ring"}}
    path = experiment(
        "sh -c '{}; true'", implementations=implementations, scales=[4], seeds=[1], options={"epochs": 400}
    )
    process = start_cli(0, "dbench", path)
    run = tmp_path / "runs" / "D_ring-n4-s1"
    wait_for_an_epoch(run, process)
    process.send_signal(number)
    job = finish(process)
    assert job.status == 128 + number and job.err.strip() == f"hvd-gossip: {message}"
    with (run / ".lock").open() as lock:
        # The simulation has left its folder, or soon leaves it.
        fcntl.flock(lock, fcntl.LOCK_SH)
    assert len(records(run)) < 400


def test_an_experiment_of_simulations_is_run_interrupted_and_compared(cli, experiment, tmp_path):
    path = experiment(
        implementations={"D_ring": {"graph": "ring"}, "Ada": {"graph": "ada:k0=4,gamma=1"}},
        scales=[6],
        seeds=[1],
        learning_rates=[0.01, 0.05],
        options={"task": SMALL[1], "epochs": 2, "data": {"batch_size": 60}},
    )
    cli(0, "dbench", path).check()
    folders = sorted(path for path in (tmp_path / "runs").iterdir() if path.is_dir())
    assert len(folders) == 2 * 2 + 2
    results = {path.name.partition("-")[0]: records(path) for path in folders if not path.name.endswith("-tuning")}
    assert [record["neighbors_per_step"] for record in results["Ada"]] == [4, 2]
    # Once more, one run having lost an epoch: that one alone is run.
    shutil.rmtree(newest_checkpoint(folders[0]))
    lines = (folders[0] / "metrics.jsonl").read_text().splitlines(keepends=True)
    (folders[0] / "metrics.jsonl").write_text(lines[0])
    again = cli(0, "dbench", path)
    assert again.status == 0 and again.out.count("done in") == 1
    # The last line is the command of the report.
    table = cli(0, "report", shlex.split(again.out.splitlines()[-1].removeprefix("report: hvd-gossip report "))[0])
    assert table.status == 0 and table.out.count("ada:k0=4") == 1
    assert "on validation samples" not in table.out


@pytest.mark.exhaustive
def test_a_short_copy_of_the_five_minute_experiment_answers_all_claims(cli, tmp_path):
    values = yaml.safe_load((ROOT / "hvd_gossip/dbench/papers/five_minutes.yaml").read_text())
    values |= {"folder": str(tmp_path / "runs"), "scales": [12, 24], "seeds": [1]}
    values["options"]["epochs"] = 2
    values["options"]["data"]["fraction"] = 0.25
    (tmp_path / "short.yaml").write_text(yaml.safe_dump(values, sort_keys=False))
    cli(0, "dbench", tmp_path / "short.yaml").check()
    shown = cli(0, "report", tmp_path / "runs").check().out
    # One seed decides nothing.
    assert shown.count(": inconclusive. ") == 7
    assert "on average over 5 graphs" in shown


@pytest.mark.usefixtures("forked_command")
def test_an_experiment_on_real_ranks_goes_from_its_file_to_its_report(cli, tmp_path):
    implementations = {"allreduce": {"algorithm": "allreduce"}, "Ada": {"graph": "ada"}}
    values = {"folder": str(tmp_path / "runs"), "implementations": implementations, "scales": [3], "seeds": [1]}
    values["options"] = {"task": SMALL[1], "epochs": 2, "data.batch_size": 60}
    if not importlib.util.find_spec("horovod"):
        values["options"]["allreduce_backend"] = "mpi"
    (tmp_path / "file.yaml").write_text(yaml.safe_dump(values))
    assert cli(0, "dbench", tmp_path / "file.yaml").check().out.count("done in") == 2
    shown = cli(0, "report", tmp_path / "runs", "--out", tmp_path / "page").check().out
    page = (tmp_path / "page/report.html").read_text()
    for name in implementations:
        run = tmp_path / f"runs/{name}-n3-s1"
        assert run.with_suffix(".log").read_text().startswith("$ mpirun -n 3 ")
        assert len(list(newest_checkpoint(run).glob("rank_*.pt"))) == 3
        accuracy = 100 * records(run)[1]["accuracy"]
        assert accuracy > 50
        assert f"{accuracy:.2f}" in shown and f"{accuracy:.2f}" in page


@pytest.mark.usefixtures("forked_command")
def test_an_extension_works_on_ranks_and_in_the_simulations_of_an_experiment(cli, tmp_path):
    (extension := tmp_path / "own_names.py").write_text(
        "from hvd_gossip import algorithms, graphs\n"
        "algorithms.ALGORITHMS['mine'] = lambda: algorithms.algorithm('dpsgd')\n"
        "graphs.GRAPHS['pair'] = lambda n: [(0, 1)]\n"
    )
    losses = []
    for folder, launch in (("ranks", None), ("simulated", "hvd-gossip simulate -n {n} {options}")):
        values = {"folder": str(tmp_path / folder), "extension": str(extension), "scales": [2], "seeds": [1]}
        values["implementations"] = {"own": {"algorithm": "mine", "graph": "pair", "epochs": 1, "data.fraction": 0.2}}
        (tmp_path / "file.yaml").write_text(yaml.safe_dump(values | {"launch": launch}))
        cli(0, "dbench", tmp_path / "file.yaml").check()
        losses.append(records(tmp_path / folder / "own-n2-s1")[0]["train_loss"])
    assert losses[0] == pytest.approx(losses[1], rel=1e-4)


def test_simulations_with_workers_end_as_programs_do_and_only_final_runs_are_drawn(cli, tmp_path):
    # Trackers such as W&B write their records in an exit function.
    (extension := tmp_path / "tracker.py").write_text("import atexit\natexit.register(print, 'tracker has finished')\n")
    values = {"folder": str(tmp_path / "runs"), "extension": str(extension), "scales": [2], "seeds": [1]}
    values |= {"implementations": {"ring": {"graph": "ring"}}, "launch": "hvd-gossip simulate -n {n} {options}"}
    values |= {"learning_rates": [0.01, 0.02], "options": {"task": SMALL[1], "epochs": 1, "data.workers": 1}}
    (tmp_path / "file.yaml").write_text(yaml.safe_dump(values))
    assert "leaked" not in cli(0, "dbench", tmp_path / "file.yaml", PYTHONUNBUFFERED="").check().err
    assert ["tracker has finished" in path.read_text() for path in (tmp_path / "runs").glob("*.log")] == [True] * 3
    cli(0, "report", tmp_path / "runs", "--plot", tmp_path / "curves.svg").check()
    curves = (tmp_path / "curves.svg").read_text()
    assert "ring: gossip" in curves
    assert "on validation samples" not in curves
    tuning = next((tmp_path / "runs").glob("*-tuning"))
    assert "on validation samples" in cli(0, "report", tuning, "--plot", tmp_path / "tuning.svg").check().out
    assert "validation accuracy" in (tmp_path / "tuning.svg").read_text()
