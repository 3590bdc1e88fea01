"""What a record holds: what replicas and their mean reach, probes, and what an epoch has cost."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.tasks import Metric
from hvd_gossip.train.process_group import ProcessGroup

__all__ = [
    "ENTRIES",
    "EpochState",
    "Evaluation",
    "check_metric",
    "cost_entries",
    "empty_entries",
    "loss_name",
    "merged_entries",
    "probe_entries",
]

ENTRIES = frozenset((
    "epoch", "step", "lr", "metric", "train_loss", "train_loss_replicas", "loss_replicas", "loss_mean",
    "consensus_distance", "effective_rate", "noise", "probes", "bytes_per_step", "messages_per_step",
    "neighbors_per_step", "seconds", "samples", "checkpoint_seconds", "compute_seconds_per_step",
    "communication_seconds_per_step", "communication_seconds", "norms_seconds_per_step", "dispersion",
    "dispersion_after_averaging", "gini_by_layer", "next_neighbors", "measured", "reason", "failures", "replacements",
    "modelled_seconds", "asynchrony", "diverged", "wall_seconds", "data_seconds", "evaluation_seconds",
    "test_samples", "replica_test_samples",
))  # fmt: skip
"""Of metrics.jsonl and merged.json, without `loss`, which gives way."""
MEANS = ("effective_rate", "noise")
"""Entries that are also averaged over an epoch, for a curve."""


def check_metric(task: str, metric: Metric) -> None:
    """Check that the metric of a task has a name that no other entry has.

    Raises:
        ValueError: it has none, or one that is taken.
    """
    if not isinstance(metric.name, str) or not metric.name.strip():
        raise ValueError(f"task {task}: the metric's name must be a non-empty string, but got {metric.name!r}.")
    if metric.name in ENTRIES:
        raise ValueError(
            f"task {task}: the metric name {metric.name!r} is already used in metrics.jsonl. Choose another name, such "
            f"as 'test_{metric.name}'."
        )


def loss_name(metric: Metric) -> str:
    """Return the entry of the loss on the test set, which gives way to a metric of the same name."""
    return "test_loss" if metric.name == "loss" else "loss"


@dataclass(frozen=True)
class Evaluation:
    """Loss and metric of a task.

    Attributes:
        loss: of the averaged model, with BatchNorm's statistics recomputed.
        score: the metric of the averaged model.
        losses: of each replica; none where only their mean was evaluated.
        scores: the metric of each replica, likewise.
        samples: the size of the test set.
        replica_samples: how many of its samples each replica was evaluated on.
    """

    loss: float
    score: float
    losses: list[float]
    scores: list[float]
    samples: int
    replica_samples: int

    def record(self, metric: Metric) -> dict[str, Any]:
        """Return the entries of a record, named after the metric."""
        name = metric.name
        if not self.scores:
            return {"metric": name, name: self.score, loss_name(metric): self.loss, "test_samples": self.samples}
        return {
            "metric": name,
            name: self.score,
            f"{name}_mean": float(np.mean(self.scores)),
            f"{name}_worst": float((np.min if metric.higher_is_better else np.max)(self.scores)),
            f"{name}_replicas": self.scores,
            loss_name(metric): self.loss,
            f"{loss_name(metric)}_replicas": self.losses,
            "test_samples": self.samples,
            "replica_test_samples": self.replica_samples,
        }


def empty_entries(metric: Metric) -> dict[str, Any]:
    """Return the entries of a record that an epoch lacks when it ends early because the run has diverged."""
    values = dict.fromkeys((metric.name, *(f"{metric.name}_{end}" for end in ("mean", "worst"))), math.nan)
    return {
        "train_loss": math.nan,
        "consensus_distance": math.nan,
        "metric": metric.name,
        **values,
        f"{metric.name}_replicas": [],
    }


def merged_entries(
    metric: Metric, epoch: int, before: Mapping[str, Any], loss: float, score: float, samples: int
) -> dict[str, Any]:
    """Return the content of `merged.json`.

    Args:
        metric: what the task is judged by.
        epoch: the number of epochs that the model was trained for.
        before: the record of that epoch, with what it says about the replicas.
        loss: of the merged model.
        score: its metric.
        samples: the size of the test set.
    """
    name = metric.name
    entries = {"epoch": epoch, "metric": name, loss_name(metric): loss, name: score, "test_samples": samples}
    if losses := before.get(f"{loss_name(metric)}_replicas"):
        entries[f"{loss_name(metric)}_mean"] = math.nan if None in losses else sum(losses) / len(losses)
    kept = (f"{name}_mean", f"{name}_worst", "consensus_distance", "replica_test_samples")
    return entries | {key: before[key] for key in kept if key in before}


@dataclass
class EpochState:
    """What a run remembers of an epoch until it ends.

    Attributes:
        lr: the learning rate of its first step.
        step: steps that are done.
        seconds: that they took.
        traffic: what this process sent in them.
        probes: records of probes.
        data_seconds: the part of `seconds` in which this process waited for batches.
    """

    lr: float = 0.0
    step: int = 0
    seconds: float = 0.0
    traffic: Traffic = field(default_factory=Traffic)
    probes: list[dict[str, Any]] = field(default_factory=list)
    data_seconds: float = 0.0


def probe_entries(probes: list[dict[str, Any]]) -> dict[str, Any]:
    """Return all probes, step by step, and the means of those that are finite; nothing without probes.

    Example:
        >>> first, second = ({"step": t, "effective_rate": 0.1, "noise": t + 2.0} for t in (0, 2))
        >>> probe_entries([first, second])["noise"]
        3.0
    """
    if not probes:
        return {}
    means = {}
    for name in MEANS:
        known = [probe[name] for probe in probes if math.isfinite(probe[name])]
        means[name] = sum(known) / len(known) if known else math.nan
    return {**means, "probes": probes}


def cost_entries(group: ProcessGroup, current: EpochState, steps: int, samples: int) -> dict[str, Any]:
    """Return what the steps of an epoch cost: the most of any process, or the mean of seconds; all processes call it.

    Args:
        group: the processes.
        current: the epoch.
        steps: its length.
        samples: of all replicas together.
    """
    sent = current.traffic
    own = (current.seconds, sent.seconds, sent.bytes, sent.messages, sent.neighbors, current.data_seconds)
    times, waits, sizes, messages, neighbors, loading = map(list, zip(*group.allgather(own), strict=True))
    return {
        "bytes_per_step": max(sizes) / steps,
        "messages_per_step": max(messages) / steps,
        "neighbors_per_step": max(neighbors) / steps,
        "seconds": max(times),
        "samples": samples,
        "data_seconds": max(loading),
        "compute_seconds_per_step": (sum(times) - sum(waits)) / len(times) / steps,
        "communication_seconds_per_step": sum(waits) / len(waits) / steps,
        "communication_seconds": waits,
    }
