"""TensorBoard's events, read back while written: curves, dispersion, hyper-parameters."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from hvd_gossip.tasks import ACCURACY
from hvd_gossip.tasks.text import PERPLEXITY
from hvd_gossip.train.records.tensorboard import Events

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
        events.epoch(record(epoch, dispersion={"gini": 0.1 * epoch}))
    found = seen(tmp_path)
    assert [(s.step, s.value) for s in found.Scalars("accuracy/averaged model")] == [(1, 0.5), (2, 1.0)]
    assert [s.value for s in found.Scalars("dispersion of parameter norms/gini")] == pytest.approx([0.1, 0.2])
    assert "accuracy/worst replica" in found.Tags()["scalars"]


def test_a_histogram_takes_values_that_differ_only_by_rounding(tmp_path: Path) -> None:
    events = Events(tmp_path, 0, 0, {}, ACCURACY)
    events.epoch(record(1, asynchrony={"seconds": [0.1 + 0.2, 0.3, 0.3], "steps": [0, 0, 0]}))
    histograms = [seen(tmp_path).Histograms(f"pace of replicas/{name}")[0] for name in ("seconds", "steps")]
    assert [sum(found.histogram_value.bucket) for found in histograms] == [3, 3]


@pytest.mark.parametrize("value", [-0.001, 1e15])
def test_a_histogram_takes_values_outside_its_bins(tmp_path, value):
    Events(tmp_path, 0, 0, {}, ACCURACY).epoch(record(1, asynchrony={"seconds": [value, value]}))
    assert sum(seen(tmp_path).Histograms("pace of replicas/seconds")[0].histogram_value.bucket) == 2


def test_hyper_parameters_stand_beside_the_metric(tmp_path: Path) -> None:
    events = Events(tmp_path, 0, 0, {"graph": "ring", "n": 4, "overlap": False, "data.dirichlet": None}, PERPLEXITY)
    events.epoch({"epoch": 1, "perplexity": 50.0})
    found = seen(tmp_path)
    told = found.summary_metadata[HPARAMS].plugin_data.content.decode("latin-1")
    for part in ("graph", "ring", "overlap", "data.dirichlet", "None"):
        assert part in told
    experiment = found.summary_metadata["_hparams_/experiment"].plugin_data.content.decode("latin-1")
    assert "perplexity/averaged model" in experiment
    assert "perplexity/averaged model" in found.Tags()["scalars"]


def test_a_resumed_run_replaces_the_points_that_it_repeats(tmp_path: Path) -> None:
    first = Events(tmp_path, 0, 0, {}, ACCURACY)
    for epoch in (1, 2, 3):
        first.epoch(record(epoch))
    Events(tmp_path, 1, 0, {}, ACCURACY).epoch(record(2, accuracy=0.25))
    assert [(s.step, s.value) for s in seen(tmp_path).Scalars("accuracy/averaged model")] == [(1, 0.5), (2, 0.25)]


def test_a_full_disk_is_an_error_of_the_caller_that_names_the_file(tmp_path: Path) -> None:
    events = Events(tmp_path, 0, 0, {}, ACCURACY)
    events.epoch(record(1))
    [path] = (tmp_path / "tensorboard").iterdir()
    path.unlink()
    path.symlink_to("/dev/full")
    with pytest.raises(OSError, match="No space left.*tfevents"):
        events.epoch(record(2))
