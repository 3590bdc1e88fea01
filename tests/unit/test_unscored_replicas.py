"""Simulated runs of an algorithm that records quantities, uses no graph, and leaves a replica unscored."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest
import torch
from own_steps import Attacked
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from hvd_gossip.algorithms import ALGORITHMS, Algorithm
from hvd_gossip.train import run, setup
from hvd_gossip.train.backends.stored_mean import Means, add_optimizer, by_parameter, read_mean
from hvd_gossip.train.interruptions import Request
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records import log
from hvd_gossip.train.records.checkpoint import complete_checkpoints
from hvd_gossip.train.trainer import Trainer

TASK = str(Path(__file__).parents[1] / "released/small_0c97a42/small.py")
RESULTS = ("train_loss", "loss", "loss_replicas", "consensus_distance", "dispersion", "method/index", "method/step")


@pytest.fixture(autouse=True)
def registered(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(ALGORITHMS, "attacked", Attacked)


def simulate(folder, algorithm="attacked"):
    config = TrainConfig(TASK, algorithm=algorithm, n=3, epochs=2, steps_per_epoch=3, run=folder, progress="none")
    return run.simulate(config)


def results(folder):
    return [{name: record[name] for name in RESULTS} for record in log.read(folder / "metrics.jsonl")]


def stored_mean(folder):
    return read_mean(complete_checkpoints(folder / "checkpoints")[-1][1], lambda: None)


def test_no_result_depends_on_a_replica_that_is_not_scored():
    calm = simulate("calm")
    wild = simulate("wild", "attacked:poison=inf")
    assert results(wild) == results(calm)
    assert [(len(r["loss_replicas"]), r["method/index"], r["method/step"]) for r in results(wild)] == [
        (2, 1.5, 1.0),
        (2, 1.5, 4.0),
    ]
    merged = torch.load(wild / "merged.pt")
    torch.testing.assert_close(merged, torch.load(calm / "merged.pt"))
    torch.testing.assert_close(stored_mean(wild).model, dict(merged))
    torch.testing.assert_close(stored_mean(wild).optimizer, stored_mean(calm).optimizer)
    about = json.loads((wild / "about.json").read_text())
    assert (about["unscored"], about["method"]["has_graph"]) == ([0], False)
    curve = EventAccumulator(str(wild / "tensorboard")).Reload().Scalars("method/step")
    assert [point.value for point in curve] == [1.0, 4.0]


def test_quantities_survive_a_stop_within_an_epoch(monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(Trainer, "_request_after_step", lambda self: Request.STOP)
        simulate("stopped")
    assert results(simulate("stopped")) == results(simulate("whole"))


def test_a_stacked_optimizer_leaves_out_rows_but_keeps_its_step_count():
    moments = Means()
    state = {"state": {0: {"step": torch.tensor(7.0), "exp_avg": torch.tensor([[math.nan], [1.0], [3.0]])}}}
    assert add_optimizer(moments, state, {"weight": (1,)}, is_stacked=True, skipped={0}) == 3
    assert {key: value.tolist() for key, value in by_parameter(moments)["weight"].items()} == {
        "step": 7.0,
        "exp_avg": [2.0],
    }


@pytest.mark.parametrize("unscored", [(3,), (-1,), range(3), 1, ("0",), (0.5,)])
def test_wrong_replicas_are_refused(monkeypatch, unscored):
    monkeypatch.setattr(Attacked, "unscored", unscored)
    with pytest.raises(ValueError, match="unscored must list replicas from 0 to 2"):
        setup.check(TrainConfig(algorithm="attacked"), 3)


@pytest.mark.parametrize("option", [{"failures": "1@1"}, {"on_failure": "continue"}, {"probe_every": 1}])
def test_options_that_would_count_all_replicas_are_refused(option):
    with pytest.raises(ValueError, match="leaves replicas unscored"):
        setup.check(TrainConfig(algorithm="attacked", **option), 3)


def test_a_centralized_algorithm_whose_replicas_differ_is_told_what_to_declare(monkeypatch):
    class Apart(Algorithm):
        centralized = True

        def step(self, x, local, mixer, state):
            local.update()

    monkeypatch.setitem(ALGORITHMS, "apart", Apart)
    with pytest.warns(UserWarning, match=r"declare Capabilities\(uses_graph=False\)"):
        simulate("apart", "apart")
