"""Run folders with given numbers, as training leaves them, for the tests of reports."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import yaml

from hvd_gossip.train import norms
from hvd_gossip.train.config import nested
from hvd_gossip.train.options import TrainConfig

NAMES = ("layer.weight", "layer.bias", "head.weight")
UNEQUAL = (1.0, 1.0, 1.0, 5.0)
"""Norms of one tensor on four replicas."""


def write_run(
    folder: Path,
    values: Sequence[float | None] = (0.8, 0.9),
    replicas: Sequence[Sequence[float]] | None = (UNEQUAL,) * 3,
    metric: str = "accuracy",
    target: float | None = 0.85,
    epochs: int | None = None,
    **config: object,
) -> Path:
    """A run folder as training leaves it: `values` of the metric by epoch, norms of each tensor by replica."""
    folder.mkdir(parents=True)
    options = {
        **nested(TrainConfig(graph="ring", algorithm="dpsgd")),
        "n": 4,
        "epochs": epochs or len(values),
        **config,
    }
    (folder / "config.yaml").write_text(yaml.safe_dump(options))
    kind = {"name": metric, "higher_is_better": metric == "accuracy", "unit": "%" if metric == "accuracy" else ""}
    task = {"name": options["task"], "metric": kind, "target": target, "samples": 100, "source": "made up"}
    (folder / "about.json").write_text(json.dumps({"task": task, "versions": {"python": "3.x"}, "parameters": 7}))
    lines = []
    for epoch, value in enumerate(values, start=1):
        name = metric if value is not None else "not evaluated"
        record = {"epoch": epoch, "step": 10 * epoch, name: value, f"{name}_mean": value, f"{name}_worst": value,
                  f"{name}_replicas": [value] * 4, "train_loss": 1.0, "consensus_distance": 0.1, "seconds": 2.0,
                  "bytes_per_step": 1e6, "neighbors_per_step": 2, "compute_seconds_per_step": 0.1,
                  "communication_seconds_per_step": 0.05}  # fmt: skip
        lines.append(json.dumps(record) + "\n")
        if replicas is not None:
            each = np.array(replicas, np.float32).T[None]
            found = norms.Norms(
                NAMES, np.array([epoch]), np.array([10 * epoch]), each, np.ones_like(each), (each + 2) / 2
            )
            norms.save(folder / "norms", found)
    (folder / "metrics.jsonl").write_text("".join(lines))
    return folder


def change_records(folder: Path, **values: Sequence[object]) -> Path:
    """Replace entries of the records of a run, with one value for each epoch."""
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    for index, line in enumerate(lines):
        line |= {name: of[index] for name, of in values.items()}
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    return folder


def write_experiment(folder: Path, **more: object) -> Path:
    folder.mkdir()
    (folder / "experiment.yaml").write_text(
        yaml.safe_dump({"implementations": {"D_ring": {}, "Ada": {}}, **more}, sort_keys=False)
    )
    return folder
