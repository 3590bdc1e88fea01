"""The 4-bit mean in jobs of `hvd-gossip train` and `hvd-gossip bench`."""

from __future__ import annotations

import json
import shutil

import pytest
import torch
from harness import SCRIPTS, assert_same_run, models, newest_checkpoint, records

OPTIONS = ["--compression", "int4", "--model", "mlp", "--epochs", "2"]


def test_four_bits_need_no_horovod_equal_the_simulation_and_resume_exactly(run, commands, simulate, tmp_path):
    whole = tmp_path / "whole"
    job = run(2, SCRIPTS / "without_horovod.py", "train", *OPTIONS, "--run", whole).check()
    assert "allreduce in 4 bits by mpi" in job.out
    first, second = models(whole)
    assert all(torch.equal(first[name], second[name]) for name in first)
    parameters = json.loads((whole / "about.json").read_text())["parameters"]
    # Each of two ranks sends the size of one model.
    assert records(whole)[-1]["bytes_per_step"] == pytest.approx(parameters * 4.375 / 8, rel=0.03)

    simulate("-n", "2", *OPTIONS, "--run", tmp_path / "simulated").check()
    for ours, theirs in zip(records(whole), records(tmp_path / "simulated"), strict=True):
        assert ours["train_loss"] == pytest.approx(theirs["train_loss"], rel=0.01)
        assert ours["bytes_per_step"] == pytest.approx(theirs["bytes_per_step"], rel=0.03)

    resumed = shutil.copytree(whole, tmp_path / "resumed")
    shutil.rmtree(newest_checkpoint(resumed))
    resume = ["train", "--algorithm", "allreduce", *OPTIONS, "--run", resumed]
    commands(2, resume, ["train", *OPTIONS, "--init_from", whole, "--run", tmp_path / "next"]).check()
    assert_same_run(resumed, whole)
    assert records(tmp_path / "next")[0]["train_loss"] < records(whole)[-1]["train_loss"]


def test_bench_trains_by_the_default_and_by_gossip(cli, tmp_path):
    methods = ["default", "gossip, bf16", "default:compression=int4", "gossip:algorithm=auto"]
    options = ["--sizes=[]", "--task=digits", "--model=mlp", "--target=1", "--steps=[5]"]
    cli(2, "bench", *options, "--methods", json.dumps(methods), "--json", tmp_path / "race.json").check()
    race = json.loads((tmp_path / "race.json").read_text())["race"]
    assert list(race) == ["default, mean gradient", "gossip, bf16, overlap", *methods[2:]]
