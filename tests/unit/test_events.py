"""TensorBoard's events, read back while written: curves, dispersion, graphs that change, hyper-parameters."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from hvd_gossip.graphs import schedule
from hvd_gossip.tasks import ACCURACY
from hvd_gossip.tasks.text import PERPLEXITY
from hvd_gossip.train.records import tensorboard
from hvd_gossip.train.records.tensorboard import MAX_DRAWN_REPLICAS, Events

HPARAMS = "_hparams_/session_start_info"


def record(epoch: int, **more: Any) -> dict[str, Any]:
    return {
        "epoch": epoch,
        "accuracy": 0.5 * epoch,
        "accuracy_mean": 0.25,
        "accuracy_worst": 0.125,
        "rate": 0.1,
        **more,
    }


def seen(folder: Path) -> EventAccumulator:
    found = EventAccumulator(str(folder / "tensorboard"), size_guidance={"images": 0, "scalars": 0})
    found.Reload()
    return found


def test_curves_and_dispersion_are_there_before_the_run_is_over(tmp_path: Path) -> None:
    events = Events(tmp_path, 0, 0, {"graph": "ring", "n": 4, "seed": None}, ACCURACY)
    for epoch in (1, 2):
        events.epoch(record(epoch, dispersion={"gini": 0.1 * epoch}), None)
    found = seen(tmp_path)
    assert [(s.step, s.value) for s in found.Scalars("accuracy/averaged model")] == [(1, 0.5), (2, 1.0)]
    assert [s.value for s in found.Scalars("dispersion of parameter norms/gini")] == pytest.approx([0.1, 0.2])
    assert "accuracy/worst replica" in found.Tags()["scalars"]
    events.close()


def test_hyper_parameters_stand_beside_the_metric(tmp_path: Path) -> None:
    events = Events(tmp_path, 0, 0, {"graph": "ring", "n": 4, "overlap": False, "data.dirichlet": None}, PERPLEXITY)
    events.epoch({"epoch": 1, "perplexity": 50.0}, None)
    found = seen(tmp_path)
    told = found.summary_metadata[HPARAMS].plugin_data.content.decode("latin-1")
    for part in ("graph", "ring", "overlap", "data.dirichlet", "None"):
        assert part in told
    experiment = found.summary_metadata["_hparams_/experiment"].plugin_data.content.decode("latin-1")
    assert "perplexity/averaged model" in experiment
    assert "perplexity/averaged model" in found.Tags()["scalars"]
    events.close()


def test_a_graph_is_drawn_when_it_has_other_edges(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tensorboard, "SECONDS_BEFORE_DRAWING", 0.0)
    events, graph = Events(tmp_path, 0, 0, {}, ACCURACY), schedule("ada:k0=6,gamma=2", 8)
    for epoch in range(5):
        events.epoch(record(epoch + 1), graph(0, epoch))
    events.close()
    images = seen(tmp_path).Images("graph")
    assert [image.step for image in images] == [1, 2, 3], "k = 6, 4, 2, 2, 2"
    assert all(image.encoded_image_string[:8] == b"\x89PNG\r\n\x1a\n" for image in images)


def test_large_graphs_are_not_drawn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tensorboard, "SECONDS_BEFORE_DRAWING", 0.0)
    events = Events(tmp_path, 0, 0, {}, ACCURACY)
    events.epoch(record(1), schedule("ring", MAX_DRAWN_REPLICAS + 1)(0, 0))
    events.close()
    assert not seen(tmp_path).Tags()["images"]


def test_nothing_is_drawn_in_the_first_minute(tmp_path: Path) -> None:
    events = Events(tmp_path, 0, 0, {}, ACCURACY)
    events.epoch(record(1), schedule("ring", 4)(0, 0))
    events.close()
    assert not seen(tmp_path).Tags()["images"]
