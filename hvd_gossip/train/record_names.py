"""The names of entries in records, beside which the metric of a task needs a name of its own."""

from __future__ import annotations

from hvd_gossip.tasks import Metric

__all__ = ["ENTRIES", "check_metric"]

ENTRIES = frozenset((
    "epoch", "step", "lr", "metric", "train_loss", "train_loss_replicas", "loss_replicas", "loss_mean",
    "consensus_distance", "effective_rate", "noise", "probes", "bytes_per_step", "messages_per_step",
    "neighbors_per_step", "seconds", "samples", "checkpoint_seconds", "compute_seconds_per_step",
    "communication_seconds_per_step", "communication_seconds", "norms_seconds_per_step", "dispersion",
    "dispersion_after_averaging", "gini_by_layer", "next_neighbors", "measured", "reason", "failures", "replacements",
    "modelled_seconds", "asynchrony", "diverged",
))  # fmt: skip
"""Of metrics.jsonl and merged.json, without `loss`, which gives way."""


def check_metric(task: str, metric: Metric) -> None:
    """Check that the metric of a task has a name that no other entry has.

    Raises:
        ValueError: it has none, or one that is taken.
    """
    if not isinstance(metric.name, str) or not metric.name.strip():
        raise ValueError(f"task {task}: got {metric.name!r} as the name of the metric, expected a word")
    if metric.name in ENTRIES:
        raise ValueError(
            f"task {task}: the name {metric.name!r} of the metric is taken by another entry of metrics.jsonl: choose "
            f"another one, such as 'test_{metric.name}'"
        )
