"""What a record holds: what replicas and their mean reach, probes, and what an epoch has cost."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.tasks import Metric
from hvd_gossip.tasks.metrics import parts_of
from hvd_gossip.train.process_group import ProcessGroup

__all__ = [
    "ENTRIES",
    "EpochState",
    "Evaluation",
    "Scores",
    "check_metric",
    "cost_entries",
    "describe_others",
    "empty_entries",
    "loss_name",
    "merged_entries",
    "other_scores",
    "probe_entries",
]

ENTRIES = frozenset((
    "epoch", "step", "lr", "metric", "train_loss", "train_loss_replicas", "loss_replicas", "loss_mean",
    "consensus_distance", "effective_rate", "noise", "probes", "bytes_per_step", "messages_per_step",
    "neighbors_per_step", "seconds", "samples", "checkpoint_seconds", "compute_seconds_per_step",
    "communication_seconds_per_step", "communication_seconds", "norms_seconds_per_step", "dispersion",
    "dispersion_after_averaging", "gini_by_layer", "next_neighbors", "measured", "reason", "failures", "replacements",
    "modelled_seconds", "asynchrony", "diverged", "wall_seconds", "data_seconds", "evaluation_seconds",
    "test_samples", "replica_test_samples", "other_metrics", "inter_node_bytes_per_step", "steps_taken",
    "validation",
))  # fmt: skip
"""Of metrics.jsonl and merged.json, without `loss`, which gives way."""
MEANS = ("effective_rate", "noise")
"""Entries that are also averaged over an epoch, for a curve."""


def check_metric(task: str, metric: Metric, others: Iterable[str] = ()) -> None:
    """Check that the metric of a task, and those beside it, have names that no other entry has.

    Raises:
        ValueError: one has no name, or one that is taken.
    """
    derived = {
        f"{name}{end}" for name in (metric.name, loss_name(metric)) for end in ("", "_mean", "_worst", "_replicas")
    }
    for name, taken in ((metric.name, ENTRIES), *((name, ENTRIES | derived) for name in others)):
        if not isinstance(name, str) or not name.strip():
            raise ValueError(f"task {task}: the metric's name must be a non-empty string, but got {name!r}.")
        if name in taken:
            raise ValueError(
                f"task {task}: the metric name {name!r} is already used in metrics.jsonl. Choose another name, such "
                f"as 'my_{name}'."
            )


def loss_name(metric: Metric) -> str:
    """Return the entry of the loss on the test set, which gives way to a metric of the same name."""
    return "test_loss" if metric.name == "loss" else "loss"


class Scores(NamedTuple):
    """What one model reaches.

    Attributes:
        loss: the test loss, or None if the task has none.
        metrics: a number or a list of numbers for each name. This is empty if a run is judged by its loss.
        samples: the number of samples that were evaluated.
    """

    loss: float | None
    metrics: dict[str, Any]
    samples: int

    @property
    def score(self) -> Any:
        """The value by which a run is judged."""
        return next(iter(self.metrics.values()), self.loss)

    def record(self, metric: Metric) -> dict[str, Any]:
        """Return the entries of a record."""
        entries = {"metric": metric.name, metric.name: self.score}
        if others := dict(list(self.metrics.items())[1:]):
            entries |= {"other_metrics": list(others), **others}
        if self.loss is not None:
            entries[loss_name(metric)] = self.loss
        return entries | {"test_samples": self.samples}


@dataclass(frozen=True)
class Evaluation:
    """The scores of a run after an epoch.

    Attributes:
        averaged: of the averaged model, with BatchNorm's statistics recomputed.
        replicas: of each replica; none where only their mean was evaluated.
    """

    averaged: Scores
    replicas: list[Scores]

    def record(self, metric: Metric) -> dict[str, Any]:
        """Return the entries of a record, named after the metric."""
        entries = self.averaged.record(metric)
        if not self.replicas:
            return entries
        scores = [replica.score for replica in self.replicas]
        entries[f"{metric.name}_mean"] = float(np.mean(scores))
        entries[f"{metric.name}_worst"] = float((np.min if metric.higher_is_better else np.max)(scores))
        entries[f"{metric.name}_replicas"] = scores
        if self.averaged.loss is not None:
            entries[f"{loss_name(metric)}_replicas"] = [replica.loss for replica in self.replicas]
        return entries | {"replica_test_samples": self.replicas[0].samples}


def other_scores(record: Mapping[str, Any]) -> dict[str, float]:
    """Return the metrics of a record that do not judge the run, as far as they are single numbers."""
    return {name: record[name] for name in record.get("other_metrics", ()) if isinstance(record[name], float)}


def describe_others(record: Mapping[str, Any], metric: Metric) -> str:
    """Return the other metrics of a record for a line, each after a comma."""
    texts = []
    for name, value in other_scores(record).items():
        part = parts_of(metric).get(name)
        texts.append(f", {name} {part.text(value) if isinstance(part, Metric) else format(value, '.4g')}")
    return "".join(texts)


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


def merged_entries(metric: Metric, epoch: int, before: Mapping[str, Any], scores: Scores) -> dict[str, Any]:
    """Return the content of `merged.json`.

    Args:
        metric: what the task is judged by.
        epoch: the number of epochs that the model was trained for.
        before: the record of that epoch, with what it says about the replicas.
        scores: of the merged model.
    """
    name = metric.name
    entries = {"epoch": epoch, **scores.record(metric)}
    if losses := before.get(f"{loss_name(metric)}_replicas"):
        entries[f"{loss_name(metric)}_mean"] = math.nan if None in losses else sum(losses) / len(losses)
    kept = (f"{name}_mean", f"{name}_worst", "consensus_distance", "replica_test_samples")
    return entries | {key: before[key] for key in kept if key in before}


@dataclass
class EpochState:
    """What a run remembers of an epoch until it ends.

    Attributes:
        lr: the learning rate of its first step.
        step: steps that are done, counted in those of the present replicas.
        steps_taken: the steps that were really taken, by any number of replicas.
        seconds: that they took.
        traffic: what this process sent in them.
        probes: records of probes.
        data_seconds: the part of `seconds` in which this process waited for batches.
        norms_seconds: the part in which it recorded norms.
    """

    lr: float = 0.0
    step: int = 0
    steps_taken: int = 0
    seconds: float = 0.0
    traffic: Traffic = field(default_factory=Traffic)
    probes: list[dict[str, Any]] = field(default_factory=list)
    data_seconds: float = 0.0
    norms_seconds: float = 0.0

    @classmethod
    def read(cls, values: Mapping[str, Any]) -> EpochState:
        """Return the state that `dataclasses.asdict` has given these values."""
        return cls(**{**values, "traffic": Traffic(**values["traffic"])})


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


def cost_entries(group: ProcessGroup, current: EpochState, samples: int, nodes: Sequence[int]) -> dict[str, Any]:
    """Return what the steps of an epoch cost. All processes call it, and traffic is their mean, as in a simulation.

    Args:
        group: the processes.
        current: the epoch.
        samples: of all replicas together.
        nodes: the node of each replica.
    """
    sent = current.traffic
    own = (current.steps_taken, current.seconds, current.data_seconds, sent.seconds)
    counts = (sent.bytes, sent.messages, sent.neighbors, sent.between_nodes(nodes))
    columns = map(list, zip(*group.allgather(own + counts), strict=True))
    taken, times, loading, waits, sizes, messages, neighbors, leaving = columns
    # Asynchronous replicas take different numbers of steps.
    steps = max(1, math.ceil(sum(taken) / len(taken)))
    between_nodes = sum(leaving) / len(leaving) / steps
    return {
        "steps_taken": steps,
        **({} if math.isnan(between_nodes) else {"inter_node_bytes_per_step": between_nodes}),
        "bytes_per_step": sum(sizes) / len(sizes) / steps,
        "messages_per_step": sum(messages) / len(messages) / steps,
        "neighbors_per_step": sum(neighbors) / len(neighbors) / steps,
        "seconds": max(times),
        "samples": samples,
        "data_seconds": max(loading),
        "compute_seconds_per_step": max(0.0, sum(times) - sum(waits)) / len(times) / steps,
        "communication_seconds_per_step": sum(waits) / len(waits) / steps,
        "communication_seconds": waits,
    }
