"""What a job of ranks records and leaves: the bytes between its hosts, and its model after a death."""

from __future__ import annotations

import json
import shutil

import nodes
import pytest
import torch
from harness import ROOT, SMALL, finish, records, start

METHODS = (
    # Each step of gossip also sends a report, which only a larger model makes negligible.
    ["--algorithm=gossip", "--task=digits", "--model=mlp"],
    ["--algorithm=allreduce", "--allreduce_backend=mpi"],
    ["--algorithm=dpsgd", "--graph=ring", "--placement=none"],
    ["--algorithm=dpsgd", "--graph=ring", "--group_size=2"],
    ["--compression=int4"],
)
DYING_TASK = """
import os, signal
from pathlib import Path
import torch
from torch import nn
from torch.utils.data import TensorDataset
from hvd_gossip.tasks import Recipe, Task

class Net(nn.Sequential):
    def forward(self, x):
        if os.getenv("OMPI_COMM_WORLD_RANK") == "1" and Path("run/checkpoints/epoch_00001/manifest.json").exists():
            os.kill(os.getpid(), signal.SIGKILL)
        return super().forward(x)

def task(folder):
    labels = torch.tensor([0, 1, 2] * 64)
    data = TensorDataset(torch.tensor([0.0, 0.0, 3.0])[labels, None], labels)
    models = {"net": lambda: Net(nn.BatchNorm1d(1), nn.Linear(1, 3))}
    return Task("t", data, data, models, "synthetic", labels=labels, recipe=Recipe(epochs=1, batch_size=2))
"""


@pytest.mark.skipif(bool(nodes.why_not()), reason=str(nodes.why_not()))
def test_ranks_and_the_simulator_record_the_same_bytes_between_nodes(commands, tmp_path):
    options = [[*SMALL, "--epochs=1", "--merge=false", *method] for method in METHODS]
    with nodes.hosts(2, 2) as (settings, _):
        runs = (["train", *own, "--run", tmp_path / f"ranks{index}"] for index, own in enumerate(options))
        commands(4, *runs, **settings).check()
    simulate = ["simulate", "-n=4", "--clock.ranks_per_node=2"]
    commands(0, *([*simulate, *own, "--run", tmp_path / f"one{index}"] for index, own in enumerate(options))).check()
    found, expected = (
        [records(tmp_path / f"{kind}{index}")[0]["inter_node_bytes_per_step"] for index in range(len(METHODS))]
        for kind in ("ranks", "one")
    )
    assert min(expected) > 0
    # Ranks fill their slices up to whole blocks. They also vote, up to twice in a step with about 40 bytes each.
    assert found == pytest.approx(expected, rel=0.02, abs=2 * 40)


@pytest.mark.exhaustive
@pytest.mark.skipif(bool(nodes.why_not()), reason=str(nodes.why_not()))
@pytest.mark.parametrize("method", ["--algorithm=adpsgd", "--fit_to_link=true", "--algorithm=choco"])
def test_all_bytes_leave_a_host_with_one_rank(train, tmp_path, method):
    with nodes.hosts(2, 1) as (settings, _):
        train(2, *SMALL, "--epochs=1", "--graph=ring", method, "--run", tmp_path, **settings).check()
    [record] = records(tmp_path)
    # One is the mean of the ranks, and the other their maximum.
    assert 0 < record["bytes_per_step"] / 2 < record["inter_node_bytes_per_step"] <= record["bytes_per_step"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("death", [[], ["--failures=1@1"]], ids=["in the merge", "in the last epoch"])
def test_the_statistics_of_the_merged_model_include_the_shard_of_a_dead_rank(python, tmp_path, monkeypatch, death):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dying.py").write_text(DYING_TASK)
    options = ["--task=dying.py", "--graph=ring", "--on_failure=continue", "--data.dirichlet=0.05", "--run=run", *death]
    launcher = ("mpirun", "--with-ft", "ulfm", "-n", "3")
    job = finish(start(0, *launcher, *python, shutil.which("hvd-gossip"), "train", *options)).check()
    assert "rank 1 died" in job.text
    # A batch of one sample joins another one, and then counts less.
    assert torch.load("run/merged.pt")["0.running_mean"].item() == pytest.approx(1, abs=0.03)


@pytest.mark.parametrize("stored", ["stored_format_4", "stored_format_5"])
def test_ranks_continue_a_stored_run_within_its_epoch(train, tmp_path, monkeypatch, stored):
    monkeypatch.chdir(folder := shutil.copytree(ROOT / "tests/released" / stored, tmp_path / "stored"))
    train(2, "--config", "ranks/config.yaml").check()
    expected = json.loads((folder / "expected.json").read_text())["ranks"]
    record = records(folder / "ranks")[-1]
    assert {name: record[name] for name in expected} == pytest.approx(expected, abs=1e-5)
