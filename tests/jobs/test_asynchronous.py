"""Jobs of AD-PSGD end well: with delays, errors and signals, and when they are resumed."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import time

import pytest
import torch
from harness import SCRIPTS, check_refusals, finish, newest_checkpoint, ranks_of

JOBS = int(os.environ.get("HVD_GOSSIP_TEST_JOBS", "6"))
"""Jobs with random delays; more of them take longer."""


@pytest.mark.sampled(7)
@pytest.mark.parametrize("job", range(JOBS))
@pytest.mark.parametrize("path", ["1", "0"], ids=["shared", "messages"])
def test_jobs_with_random_delays_end(run, path, job):
    n = random.Random(job).choice([2, 3, 4, 5])
    settings = {"HVD_GOSSIP_SHARED_MEMORY": path, "OMPI_MCA_rmaps_base_oversubscribe": "1"}
    assert run(n, SCRIPTS / "random_delays.py", str(job), **settings).check().out.count("done") == n


def test_an_error_in_the_exchange_ends_the_job_with_its_traceback(run):
    job = run(3, SCRIPTS / "failing_exchange.py")
    assert job.status != 0
    assert "ArithmeticError: what went wrong in the exchange" in job.err
    assert "Rank 1 of 3 failed; the job ends." in job.err


@pytest.mark.sampled(3, shift=2)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_signals_and_a_killed_rank_end_the_job_and_lose_nothing(start_cli, tmp_path, number):
    """SIGKILL goes to a rank, the others to mpirun; what was saved can be resumed from."""
    run = tmp_path / "run"
    options = ["--algorithm", "adpsgd", "--graph", "ring", "--run", run]
    process = start_cli(3, "train", *options, "--epochs", "2000")
    while not list(run.glob("checkpoints/*/manifest.json")):
        assert process.poll() is None
        time.sleep(0.05)
    if number == signal.SIGKILL:
        os.kill(ranks_of(process)[-1], number)
    else:
        process.send_signal(number)
    job = finish(process)
    assert job.status != 0
    assert len((run / "metrics.jsonl").read_text().splitlines()) < 2000
    saved = newest_checkpoint(run) if (newest_checkpoint(run) / "manifest.json").exists() else None
    assert saved is None or json.loads((saved / "manifest.json").read_text())["size"] == 3


@pytest.mark.exhaustive
def test_a_resumed_run_starts_with_the_replicas_that_were_saved(train, tmp_path):
    """What follows depends on the order of exchanges, but parameters, momenta and counters are those of the end."""
    run = tmp_path / "run"
    options = ["--algorithm", "adpsgd", "--graph", "ring", "--epochs", "3", "--run", run]
    train(2, *options).check()
    shutil.rmtree(newest_checkpoint(run))
    saved = torch.load(newest_checkpoint(run) / "rank_00001.pt", weights_only=True)
    lines = (run / "metrics.jsonl").read_text().splitlines()
    job = train(2, *options).check()
    assert "2 of 3 epochs are already done" in job.out
    after = (run / "metrics.jsonl").read_text().splitlines()
    assert after[:2] == lines[:2]
    first, again = json.loads(lines[2]), json.loads(after[2])
    assert first["asynchrony"]["steps"] == again["asynchrony"]["steps"]
    assert abs(first["train_loss"] - again["train_loss"]) < 0.2
    assert saved["replicas"]["optimizer"]["hvd_gossip"]["step_count"] == 2 * first["asynchrony"]["steps"][1]


@pytest.mark.exhaustive
def test_fast_ranks_do_more_where_all_share_the_samples(train, tmp_path):
    """Every sample once an epoch, whoever takes it."""
    run = tmp_path / "run"
    train(2, "--algorithm", "adpsgd", "--data.sharding", "dynamic", "--epochs", "3", "--run", run).check()
    for line in (run / "metrics.jsonl").read_text().splitlines():
        steps = json.loads(line)["asynchrony"]["steps"]
        assert sum(steps) == -(-1437 // 32)


MISTAKES = {
    "`norms_every` cannot be combined with algorithm 'adpsgd'": ["--norms_every", "3"],
    "'adpsgd', which always averages in the background": ["--overlap", "true"],
    "or a divisor of the 3 ranks": ["--group_size", "2"],
    "`data.dirichlet` cannot be combined with `data.sharding=dynamic`": [
        "--data.sharding",
        "dynamic",
        "--data.dirichlet",
        "0.1",
    ],
    "got staleness = -1, expected an integer of at least 1": ["--algorithm", "adpsgd:staleness=-1"],
    "It is meant for adpsgd": ["--algorithm", "dpsgd", "--data.sharding", "dynamic"],
}
"""Options that are refused, by what the message says."""


def test_mistakes_end_every_rank_before_training(commands, tmp_path):
    start, run = ["train", "--algorithm", "adpsgd", "--graph", "ring"], ["--run", tmp_path / "run"]
    check_refusals(commands(3, *([*start, *options, *run] for options in MISTAKES.values())), list(MISTAKES))
