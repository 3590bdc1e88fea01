"""Simulated replicas that die: the others use every sample once, and go on."""

from __future__ import annotations

import dataclasses
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from hvd_gossip.train import TrainConfig, setup
from hvd_gossip.train.backends.simulated import SimulatedBackend
from hvd_gossip.train.config import parse_failures
from hvd_gossip.train.options import DataConfig
from hvd_gossip.train.records import log
from hvd_gossip.train.run import simulate


class Recorded:
    """A data set that remembers which samples were loaded."""

    def __init__(self, samples: Any) -> None:
        self._samples, self.loaded = samples, Counter[int]()

    def __len__(self) -> int:
        return len(self._samples)

    def __getitems__(self, indices: list[int]) -> Any:
        self.loaded.update(indices)
        return self._samples.__getitems__(indices)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("on_failure", "left"), [("deal", 3 * 479), ("drop", 479 + 6 * 32 + 10 * 32)])
def test_what_dead_replicas_have_left_is_dealt_to_the_others_or_dropped(on_failure: Any, left: int) -> None:
    """Three shards of 479 samples, of which a replica loads another batch of 32 in the step in which it dies."""
    config = TrainConfig(n=3, graph="complete", failures="1@5,0@9", data=DataConfig(on_failure=on_failure))
    parts = setup.build(config, 3)
    samples = Recorded(parts.task.train)
    backend = SimulatedBackend(parts._replace(task=dataclasses.replace(parts.task, train=samples)))
    for epoch, count in enumerate([left, 3 * 479]):
        samples.loaded.clear()
        backend.start_epoch(epoch)
        while backend.load_batches():
            backend.step()
        assert set(samples.loaded.values()) == {1}
        assert len(samples.loaded) == count
    assert backend.sim.n == 1


def test_a_run_in_which_replicas_die_goes_on_from_its_checkpoint(tmp_path: Path) -> None:
    options = {"n": 4, "group_size": "2", "epochs": 3, "failures": "2@15,0@20", "progress": "none"}
    simulate(TrainConfig(**options, run=str(tmp_path / "whole")))
    run = tmp_path / "run"
    simulate(TrainConfig(**options, run=str(run)))
    place = max((run / "checkpoints").iterdir())
    for path in (*place.iterdir(), place):
        if path.is_file():
            path.unlink()
        else:
            path.rmdir()
    simulate(TrainConfig(**options, run=str(run)))
    first, second = (log.read(folder / "metrics.jsonl") for folder in (tmp_path / "whole", run))
    assert [record["train_loss_replicas"] for record in first] == [record["train_loss_replicas"] for record in second]
    assert len(second[-1]["train_loss_replicas"]) == 2


def test_simulated_replicas_without_a_common_clock_stay_alive(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="failures cannot be simulated with algorithm 'adpsgd'"):
        simulate(TrainConfig(n=4, algorithm="adpsgd", graph="ring", failures="2@15", run=str(tmp_path / "run")))


@pytest.mark.parametrize("text", ["2", "4@1", "1@2,1@3", "0@1,1@1,2@1,3@1", "x@2"])
def test_impossible_failures_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="--failures must .*, but got "):
        parse_failures(text, 4)
