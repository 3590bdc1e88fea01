"""Signals and checkpoints within an epoch: what is resumed equals the undisturbed run, bit for bit."""

from __future__ import annotations

import importlib.util
import os
import shutil
import signal
import sys
import time

import pytest
import torch
from harness import (
    SCRIPTS,
    SMALL,
    assert_same_run,
    check_refusals,
    children_of,
    finish,
    models,
    newest_checkpoint,
    ranks_of,
    records,
    start,
)

OPTIONS = ["--graph", "random_ring", "--epochs", "3", "--data.batch_size", "8", "--norms_every", "7"]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("algorithm", ["dpsgd", "gradient_tracking", "allreduce"])
def test_a_run_resumed_within_an_epoch_equals_the_undisturbed_one(train, tmp_path, algorithm):
    """The newest checkpoints are removed until one within an epoch is left."""
    options = [*OPTIONS, *SMALL, "--epochs", "2", "--algorithm", algorithm, "--allreduce_backend", "mpi"]
    train(3, *options, "--run", tmp_path / "whole").check()
    run = tmp_path / "run"
    train(3, *options, "--checkpoint_every", "25", "--run", run).check()
    assert records(run) == records(tmp_path / "whole")
    shutil.rmtree(newest_checkpoint(run))
    assert "_step_" in newest_checkpoint(run).name
    job = train(3, *options, "--run", run).check()
    assert "1 of 2 epochs are already done, and 50 steps of the next one" in job.out
    assert_same_run(run, tmp_path / "whole")


counts_other_traffic = pytest.mark.xfail(strict=True, reason="the next epoch's traffic differs by two small messages")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("method", [[], pytest.param(["--graph", "ring"], marks=counts_other_traffic)], ids=str)
def test_a_run_resumed_after_the_last_step_of_an_epoch_records_it_in_full(train, tmp_path, method):
    options = [*SMALL, *method, "--epochs", "2", "--steps_per_epoch", "10", "--checkpoint_every", "10"]
    options += ["--optimizer.name", "adamw", "--lr.base", "0.001", "--keep_checkpoints", "9"]
    train(2, *options, "--run", tmp_path / "whole").check()
    run = shutil.copytree(tmp_path / "whole", tmp_path / "run")
    for checkpoint in (run / "checkpoints").iterdir():
        if checkpoint.name != "epoch_00000_step_00000010":
            shutil.rmtree(checkpoint)
    assert "and 10 steps of the next one" in train(2, *options, "--run", run).check().out
    assert all(("gain" if method else "delayed_part") in record for record in records(run))
    assert records(run) == records(tmp_path / "whole")


@pytest.mark.sampled(4)
@pytest.mark.parametrize("algorithm", ["dpsgd", "adpsgd"])
@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM])
def test_a_signal_saves_within_the_epoch_and_ends_with_status_75(start_cli, tmp_path, algorithm, number):
    """mpirun hands SIGUSR1 on to all ranks; SIGTERM goes to a single one, and all stop."""
    options = [*OPTIONS[:-2], *SMALL, "--epochs", "400", "--algorithm", algorithm, "--evaluate_every", "100"]
    run = tmp_path / "run"
    process = start_cli(2, "train", *options, "--run", run)
    while not (run / "metrics.jsonl").exists() or len(records(run)) < 2:
        assert process.poll() is None
        time.sleep(0.02)
    if number == signal.SIGUSR1:
        process.send_signal(number)
    else:
        os.kill(ranks_of(process)[1], number)
    job = finish(process)
    assert job.status == 75, job.text
    assert "stopped by a signal after" in job.out
    assert (newest_checkpoint(run) / "manifest.json").exists()


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM])
def test_workers_outlast_a_signal_to_all_processes_of_a_rank(tmp_path, number):
    process = start(1, "hvd-gossip", "train", *SMALL, "--epochs", "400", "--data.workers", "1", "--run", tmp_path)
    while not list(tmp_path.glob("checkpoints/*/manifest.json")):
        assert process.poll() is None
        time.sleep(0.02)
    family = children_of(process.pid)
    for pid in family:
        family += children_of(pid)
        os.kill(pid, number)
    job = finish(process)
    assert job.status == 75, job.text


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_a_script_with_workers_saves_on_sigterm_to_launch_and_resumes_exactly(run, tmp_path, method):
    script = SCRIPTS / "stoppable_loader.py"
    whole, stopped = tmp_path / "whole", tmp_path / "stopped"
    whole.mkdir()
    stopped.mkdir()
    run(2, script, whole, "none", -1).check()
    process = start(0, "hvd-gossip", "launch", "-n", "2", sys.executable, script, stopped, method, "5")
    while not (stopped / "waiting").exists():
        assert process.poll() is None
        time.sleep(0.02)
    process.send_signal(signal.SIGTERM)
    job = finish(process)
    assert job.status == 75, job.text
    run(2, script, stopped, "none", -1).check()
    torch.testing.assert_close(torch.load(stopped / "final.pt"), torch.load(whole / "final.pt"), rtol=0, atol=0)


@pytest.mark.exhaustive
def test_a_run_that_is_fitted_to_the_link_goes_on_from_its_own_config(train, tmp_path):
    run = tmp_path / "run"
    train(
        2,
        *OPTIONS,
        *SMALL,
        "--epochs",
        "2",
        "--fit_to_link",
        "true",
        "--transport",
        "mpi",
        "--checkpoint_every",
        "25",
        "--run",
        run,
    ).check()
    shutil.rmtree(newest_checkpoint(run))
    job = train(2, "--config", run / "config.yaml").check()
    assert "1 of 2 epochs are already done, and" in job.out
    assert len(records(run)) == 2 and records(run)[1]["train_loss"] < records(run)[0]["train_loss"]


@pytest.mark.exhaustive
def test_launch_starts_a_run_again_whose_rank_has_died(train, python, tmp_path):
    """It goes on from its last checkpoint, and equals the undisturbed run."""
    run, options = tmp_path / "run", [*OPTIONS, "--checkpoint_every", "20"]
    command = [*python, shutil.which("hvd-gossip"), "train", *options, "--run", run]
    process = start(0, "hvd-gossip", "launch", "-n", "2", "--max_restarts", "1", *command)
    while not list(run.glob("checkpoints/epoch_00001*/manifest.json")):
        assert process.poll() is None
        time.sleep(0.02)
    (mpirun,) = children_of(process.pid)
    os.kill(children_of(mpirun)[1], signal.SIGKILL)
    job = finish(process).check()
    assert "hvd-gossip: the ranks exited with status 137; restart 1 of 1\n" in job.err
    assert "1 of 3 epochs are already done" in job.out
    train(2, *options, "--run", tmp_path / "whole").check()
    assert_same_run(run, tmp_path / "whole")


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["dpsgd", "adpsgd"])
def test_a_simulation_goes_on_within_an_epoch(simulate, tmp_path, algorithm):
    options = ["-n", "4", *OPTIONS[:-2], *SMALL, "--epochs", "2", "--algorithm", algorithm]
    simulate(*options, "--run", tmp_path / "whole").check()
    run = tmp_path / "run"
    simulate(*options, "--checkpoint_every", "25", "--run", run).check()
    shutil.rmtree(newest_checkpoint(run))
    assert "_step_" in newest_checkpoint(run).name
    simulate(*options, "--run", run).check()
    assert records(run) == records(tmp_path / "whole")


def test_an_asynchronous_run_uses_every_sample_once_though_it_was_saved_in_between(train, tmp_path):
    run = tmp_path / "run"
    options = ["--algorithm", "adpsgd", "--data.sharding", "dynamic", *SMALL, "--epochs", "2", "--data.batch_size", "8"]
    train(2, *options, "--checkpoint_every", "20", "--run", run).check()
    shutil.rmtree(newest_checkpoint(run))
    assert "_step_" in newest_checkpoint(run).name
    train(2, *options, "--run", run).check()


@pytest.mark.exhaustive
def test_batches_that_workers_have_taken_from_a_shared_order_survive_a_checkpoint(train, tmp_path):
    options = [*SMALL, "--algorithm=adpsgd", "--data.sharding=dynamic", "--data.workers=1", "--data.batch_size=32"]
    options += ["--epochs=1", "--checkpoint_every=20", "--keep_checkpoints=9", "--run", tmp_path]
    train(1, *options).check()
    [whole] = records(tmp_path)
    shutil.rmtree(newest_checkpoint(tmp_path))
    assert "40 steps of the next one" in train(1, *options).check().out
    assert records(tmp_path)[0]["loss"] == whole["loss"]
    state = torch.load(newest_checkpoint(tmp_path) / "rank_00000.pt")
    assert len(state["replicas"]["losses"]["values"]) == 45


@pytest.mark.exhaustive
def test_impossible_intervals_are_refused(commands, tmp_path):
    texts = ["0", "x", "-3", "5h", "0min"]
    job = commands(2, *(["train", f"--checkpoint_every={text}", "--run", tmp_path / "run"] for text in texts))
    check_refusals(job, [f"must be a number of steps (500) or of minutes (10min), but got '{text}'" for text in texts])


def mean_model(run) -> dict[str, torch.Tensor]:
    """Return the mean of the replicas in the newest checkpoint of a run on ranks."""
    states = models(run)
    return {name: torch.stack([state[name].double() for state in states]).mean(dim=0) for name in states[0]}


@pytest.fixture(scope="module")
def of_four_ranks(train, tmp_path_factory):
    """The folder of a run of four ranks and two epochs."""
    run = tmp_path_factory.mktemp("of_four_ranks") / "run"
    train(4, "--graph", "ring", "--seed", "2", *SMALL, "--epochs", "2", "--run", run).check()
    return run


@pytest.mark.sampled(2)
@pytest.mark.parametrize("n", [2, 6])
def test_another_number_of_ranks_goes_on_from_the_mean(train, simulate, of_four_ranks, tmp_path, n):
    """Saved by 4 ranks after 2 of 3 epochs; on ranks and in the simulator."""
    more = [
        "--graph",
        "ring",
        "--seed",
        "2",
        *SMALL,
        "--epochs",
        "3",
        "--init_from",
        of_four_ranks,
        "--keep_epochs",
        "true",
    ]
    job = train(n, *more, "--run", tmp_path / "second", OMPI_MCA_rmaps_base_oversubscribe="1").check()
    assert "continuing after 2 epochs of" in job.out
    lines = records(tmp_path / "second")
    assert lines[:2] == records(of_four_ranks)
    assert [line["epoch"] for line in lines] == [1, 2, 3] and len(lines[2]["train_loss_replicas"]) == n
    assert lines[2]["accuracy"] > lines[0]["accuracy"]
    simulate("-n", str(n), *more, "--run", tmp_path / "third").check()
    simulated = records(tmp_path / "third")[2]
    assert abs(simulated["train_loss"] - lines[2]["train_loss"]) < 1e-4


@pytest.mark.exhaustive
def test_a_run_starts_from_the_mean_of_another(train, of_four_ranks, tmp_path):
    """With a learning rate of almost zero the model stays where it starts."""
    options = [
        "--init_from",
        of_four_ranks,
        *SMALL,
        "--epochs",
        "1",
        "--lr.base",
        "1e-30",
        "--optimizer.weight_decay",
        "0",
    ]
    train(2, *options, "--run", tmp_path / "second").check()
    expected = mean_model(of_four_ranks)
    for name, value in models(tmp_path / "second")[1].items():
        if "running" not in name and "batches" not in name:  # statistics of BatchNorm follow the data
            torch.testing.assert_close(value.double(), expected[name], rtol=1e-5, atol=1e-6)
    job = train(2, "--init_from", tmp_path / "nothing", "--run", tmp_path / "fourth")
    assert job.status == 2 and "Expected a folder written by hvd-gossip train" in job.err


@pytest.mark.sampled(6, shift=4)
@pytest.mark.parametrize(
    ("algorithm", "length", "backend"),
    [
        ("diloco:period=5", 100_000, "mpi"),
        ("local_sgd:period=5", 100, "mpi"),
        ("allreduce", 100_000, "mpi"),
        ("allreduce", 100_000, "horovod"),
        ("auto", 100_000, "mpi"),
        ("gossip", 100_000, "mpi"),
    ],
)
def test_a_script_can_save_the_mean_after_ctrl_c_in_a_step(run, algorithm, length, backend):
    if backend == "horovod" and not importlib.util.find_spec("horovod"):
        pytest.skip("Horovod is not installed")
    job = run(2, SCRIPTS / "interrupted_in_a_step.py", algorithm, length, backend).check()
    assert job.out.splitlines() == ["[1.0]"] * 2
