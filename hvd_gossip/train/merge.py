"""The end of a run: one model out of all replicas, evaluated and saved beside what the replicas reached."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.tasks import Metric, Task
from hvd_gossip.train.evaluate import Evaluation, loss_name, means
from hvd_gossip.train.log import finite
from hvd_gossip.utils.files import write

__all__ = ["build_record", "line", "save"]

MODEL, RECORD = "merged.pt", "merged.json"


def build_record(task: Task, before: Evaluation, distance: float, sums: Tensor) -> dict[str, Any]:
    """Return the content of `merged.json`.

    Args:
        task: what was trained.
        before: of the replicas before the merge.
        distance: the consensus distance before the merge.
        sums: the merged model's `totals`.
    """
    loss, score = means(task, sums.tolist())
    replicas, name = before.record(task.metric), task.metric.name
    return {
        "metric": name,
        loss_name(task.metric): loss,
        name: score,
        f"{loss_name(task.metric)}_mean": sum(before.losses) / len(before.losses),
        f"{name}_mean": replicas[f"{name}_mean"],
        f"{name}_worst": replicas[f"{name}_worst"],
        "consensus_distance": distance,
    }


def save(model: nn.Module, record: dict[str, Any], folder: Path) -> None:
    """Write `merged.pt` and `merged.json`."""
    data = io.BytesIO()
    torch.save(model.state_dict(), data)
    write(folder / MODEL, data.getvalue())
    write(folder / RECORD, (json.dumps(finite(record), indent=1) + "\n").encode())


def line(record: dict[str, Any], metric: Metric) -> str:
    """Return the record in one line."""
    name = metric.name
    value, mean, worst = (metric.text(record[name + end]) for end in ("", "_mean", "_worst"))
    loss = loss_name(metric)
    return f"merged: {name} {value}, {loss} {record[loss]:.4f}; replicas before {mean} (worst {worst})"
