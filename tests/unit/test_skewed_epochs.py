"""With `--data.dirichlet`, each replica takes a full batch in every step. Stored runs keep their own rule."""

import shutil
from pathlib import Path

import pytest
import torch

from hvd_gossip.cli.main import main
from hvd_gossip.dbench.report import groups
from hvd_gossip.train import setup
from hvd_gossip.train.backends.simulated import SimulatedBackend
from hvd_gossip.train.options import DataConfig, TrainConfig
from hvd_gossip.train.records import log

pytestmark = pytest.mark.slow

STORED = Path(__file__).parents[1] / "released" / "stored_skewed_run"
OPTIONS = ["-n=4", "--algorithm=dpsgd", "--graph=ring", "--epochs=2", "--data.dirichlet=0.01", "--seed=2"]
OPTIONS += ["--progress=none", "--evaluate=averaged", "--merge=false", "--task=small.py"]
TASK_WITH_STATISTICS = """
import torch
from torch import nn
from torch.utils.data import TensorDataset
from hvd_gossip.tasks import Recipe, Task

class Net(nn.Sequential):
    def forward(self, x):
        if not self.training:
            print("mean", self[0].running_mean.item())
        return super().forward(x)

def task(folder):
    labels = torch.tensor([0] * 896 + [1] * 128)
    data = TensorDataset(8.0 * labels[:, None], labels)
    models = {"net": lambda: Net(nn.BatchNorm1d(1), nn.Linear(1, 2))}
    return Task("t", data, data, models, "synthetic", labels=labels, recipe=Recipe(epochs=1, batch_size=16))
"""


@pytest.mark.parametrize("concentration", [0.001, 0.1])
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_every_replica_takes_a_full_batch_in_the_steps_of_equal_shards(tmp_path, seed, concentration):
    data = DataConfig(batch_size=8, dirichlet=concentration)
    config = TrainConfig(n=16, seed=seed, graph="ring", data=data, run=str(tmp_path))
    backend = SimulatedBackend(setup.build(config, 16))
    assert backend.steps_per_epoch == 12 and backend.epoch_samples == 12 * 8 * 16
    for batches in backend.shards.batches:
        taken = batches.indices(0) + batches.indices(1)
        assert list(map(len, taken)) == [8] * 24
        # A shard is repeated only after all of its samples have been used.
        assert len({sample for batch in taken for sample in batch}) == min(len(batches.sampler.indices), 8 * 24)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("steps", [0, 16])
def test_the_statistics_of_averaged_models_describe_the_whole_training_set(tmp_path, monkeypatch, capsys, steps):
    monkeypatch.chdir(tmp_path)
    Path("norm.py").write_text(TASK_WITH_STATISTICS)
    options = ["-n=2", "--task=norm.py", "--graph=ring", "--data.dirichlet=0.001", "--evaluate=averaged", "--run=run"]
    main(["simulate", *options, f"--steps_per_epoch={steps}"])
    main(["export", "run", "--out=exported.pt"])
    means = {float(line[5:]) for line in capsys.readouterr().out.splitlines() if line.startswith("mean ")}
    # Trial passes see the initial value. Shards with equal weights would give 4.
    assert means - {0.0} == {1.0}
    for file in ("run/merged.pt", "exported.pt"):
        assert torch.load(file)["0.running_mean"].item() == 1


def test_a_stored_run_ends_as_it_did_and_a_report_keeps_it_apart(tmp_path, monkeypatch):
    expected = log.read(STORED / "run" / "metrics.jsonl")
    run = shutil.copytree(STORED, tmp_path / "old") / "run"
    monkeypatch.chdir(run.parent)
    main(["simulate", *OPTIONS, "--run", str(run)])
    found = log.read(run / "metrics.jsonl")
    assert found[-1]["seconds"] != expected[-1]["seconds"]
    assert found[-1]["step"] == expected[-1]["step"]
    assert found[-1]["train_loss"] == pytest.approx(expected[-1]["train_loss"], rel=1e-5)
    main(["simulate", *OPTIONS, "--run", str(tmp_path / "new")])
    assert log.read(tmp_path / "new" / "metrics.jsonl")[-1]["step"] < found[-1]["step"]
    data = groups.load([run, tmp_path / "new"])
    assert [group.implementation.endswith("(partial steps)") for group in data.groups] == [True, False]
    assert any("handicaps allreduce" in note for note in data.missing)
