"""Runs whose loss is no longer finite: they tell where it began, and end with a status of their own."""

from __future__ import annotations

from pathlib import Path

import pytest

from hvd_gossip.dbench import compare, runs
from hvd_gossip.train import TrainConfig, run
from hvd_gossip.train.interruptions import DIVERGED_STATUS
from hvd_gossip.train.options import DataConfig, LRScheduleConfig
from hvd_gossip.train.records import log


def simulate(folder: Path, **options: object) -> Path:
    rates = LRScheduleConfig(base=1000.0, warmup_epochs=0.0, decay="none", scaling="none")
    return run.simulate(TrainConfig(n=2, epochs=2, run=str(folder), lr=rates, progress="none", **options))


@pytest.mark.parametrize("options", [{}, {"data": DataConfig(batch_size=4)}, {"algorithm": "adpsgd"}])
def test_a_run_that_diverges_ends_and_tells_where(tmp_path, capsys, options):
    folder = tmp_path / "run"
    with pytest.raises(SystemExit) as caught:
        simulate(folder, **options)
    assert caught.value.code == DIVERGED_STATUS
    [line] = capsys.readouterr().err.splitlines()
    [record] = log.read(folder / "metrics.jsonl")
    found = record["diverged"]
    assert f"rank {found['rank']} was not finite in step {found['step']}, at learning rate 1000" in line
    assert 1 < found["step"] <= record["step"]
    ended = runs.read(folder)
    assert ended.diverged and ended.finished and ended.final_metric() != ended.final_metric()
    assert "1/2 diverged" in map(str, compare.table([ended]).columns[2].cells)


def test_a_run_can_go_on_without_finite_losses(tmp_path, capsys):
    folder = simulate(tmp_path / "run", on_divergence="continue")
    assert "Training continues" in capsys.readouterr().err
    assert [record["train_loss"] for record in log.read(folder / "metrics.jsonl")] == [None, None]
