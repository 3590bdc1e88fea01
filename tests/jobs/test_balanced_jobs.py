"""Balanced batches in the training command, in an elastic job, and with a rank that leaves too early."""

import json
import shutil

import pytest
import torch
from harness import SCRIPTS, SMALL, check_refusals, newest_checkpoint, records

SCRIPT = SCRIPTS / "balanced_training.py"


def test_train_reaches_the_model_of_static_shards_and_resumes(commands, tmp_path):
    """Three ranks divide the samples evenly, so static shards repeat none. The model has no BatchNorm."""
    train = ["train", "--model=mlp", "--algorithm=allreduce", "--allreduce_backend=mpi", "--epochs=2", "--run"]
    balanced = [*train, tmp_path / "balanced", "--data.sharding", "balanced", "--checkpoint_every", "10"]
    commands(3, [*train, tmp_path / "static"], balanced).check()
    shutil.rmtree(newest_checkpoint(tmp_path / "balanced"))
    commands(3, balanced).check()
    for line, expected in zip(records(tmp_path / "balanced"), records(tmp_path / "static"), strict=True):
        assert line["loss"] == pytest.approx(expected["loss"], rel=1e-4)
        assert len(line["shares"]) == 3


def test_other_combinations_are_refused(commands, tmp_path):
    options = [*SMALL, "--data.sharding", "balanced", "--run", tmp_path / "run"]
    job = commands(
        0,
        ["train", *options, "--algorithm", "adpsgd"],
        ["train", *options, "--data.dirichlet", "1"],
        ["simulate", "-n", "2", *options],
    )
    check_refusals(job, ["Use dynamic sharding", "`data.dirichlet`", "cannot be simulated"])


def test_an_elastic_job_uses_each_sample_once(cli, python, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "hosts").write_text("localhost:3\n")
    cli(0, "launch", "--min-np", "2", "--host-discovery-script", "cat hosts", *python, SCRIPT, "death").check()
    steps = json.loads((tmp_path / "steps.json").read_text())
    orders = [torch.randperm(203, generator=torch.Generator().manual_seed(epoch)) for epoch in range(2)]
    assert [sample for batch in steps for sample in batch] == torch.cat(orders).tolist()
    assert (len(steps[0]), len(steps[-2])) == (12, 8)


def test_a_rank_that_leaves_the_loop_alone_ends_the_job_with_the_rule(run):
    job = run(2, SCRIPT, "join")
    assert job.status == 1, job.text
    assert "leave its loop together" in job.err
