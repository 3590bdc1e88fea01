"""With `--data.dirichlet`, each replica takes a full batch in every step. Stored runs keep their own rule."""

import shutil
from pathlib import Path

import pytest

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


@pytest.mark.parametrize("concentration", [0.001, 0.1])
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_every_replica_takes_a_full_batch_in_the_steps_of_equal_shards(tmp_path, seed, concentration):
    data = DataConfig(batch_size=8, dirichlet=concentration)
    config = TrainConfig(n=16, seed=seed, graph="ring", data=data, run=str(tmp_path))
    backend = SimulatedBackend(setup.build(config, 16))
    assert backend.steps_per_epoch == 12 and backend.epoch_samples == 12 * 8 * 16
    for batches in backend._shards.batches:
        taken = batches.indices(0) + batches.indices(1)
        assert list(map(len, taken)) == [8] * 24
        # A shard is repeated only after all of its samples have been used.
        assert len({sample for batch in taken for sample in batch}) == min(len(batches.sampler.indices), 8 * 24)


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
