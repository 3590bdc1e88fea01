"""The labels of a batch, and how many of them count."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from hvd_gossip.utils.accelerator import to_device
from hvd_gossip.utils.batches import LABEL_NAMES

__all__ = ["LABELS", "BatchWeight", "integer_labels", "labels_of"]

LABELS = ("labels", *LABEL_NAMES)
"""The entries in which a dict has its labels."""


def labels_of(targets: Any) -> Any:
    """Return the labels in a dict, or None if it has none. Other targets are the labels."""
    if isinstance(targets, Mapping):
        return next((targets[name] for name in LABELS if name in targets), None)
    return targets


def integer_labels(targets: Any) -> Tensor | None:
    """Return the labels as int64, or None unless they are a dense tensor of integers."""
    labels = labels_of(targets)
    if not isinstance(labels, Tensor) or labels.is_nested or labels.is_sparse or not labels.dim():
        return None
    return None if labels.is_floating_point() or labels.is_complex() else labels.long()


@dataclass(frozen=True)
class BatchWeight:
    """Counts the terms over which the loss of a batch averages: its integer labels, or else its samples.

    Attributes:
        ignore_index: the label that counts for nothing.
        shift: the number of leading labels in each row that are not predicted, which is 1 in a causal language model.
        classes: if this is given, labels that are negative or not below it count for nothing either.
        class_weights: how much a label of each class counts, or None for 1.

    Example:
        >>> import torch
        >>> BatchWeight()({"labels": torch.tensor([[4, 2], [7, -100]])}, 2), BatchWeight()(torch.zeros(2, 5), 2)
        (tensor(3), 2)
    """

    ignore_index: int = -100
    shift: int = 0
    classes: int | None = None
    class_weights: Tensor | None = field(default=None, compare=False)

    def counts(self, labels: Tensor) -> Tensor:
        """Return for each predicted label whether it counts."""
        labels = labels[..., self.shift :]
        counts = labels != self.ignore_index
        return counts if self.classes is None else counts & (labels >= 0) & (labels < self.classes)

    def __call__(self, targets: Any, samples: int) -> Tensor | int:
        """Return the weight of a batch, given what its loss gets as targets. This does not wait for a GPU."""
        labels = integer_labels(targets)
        if labels is None:
            return samples
        counts = self.counts(labels)
        if self.class_weights is None:
            return counts.sum()
        weights = to_device(self.class_weights, labels.device)
        return (weights[labels[..., self.shift :].where(counts, 0)] * counts).sum()
