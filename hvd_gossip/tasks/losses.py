"""The loss of a task file: its own function, the loss that its model returns, or the cross entropy of a classifier."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from torch import Tensor
from torch.nn import functional as F

from hvd_gossip.tasks.base import SampleError, logits_of
from hvd_gossip.tasks.labels import labels_of
from hvd_gossip.tasks.user_module import explained

__all__ = ["Loss", "classifier_loss", "explained_loss", "has_classes", "is_classifier", "own_loss"]

Loss = Callable[[Any, Any], Tensor]


def explained_loss(name: str, loss: Loss, outputs: Any, targets: Any) -> Tensor:
    """Return the loss of a task file, which is where a wrong label shows."""
    with explained(f"the loss function of task {name} failed"):
        value = loss(outputs, targets)
        if not isinstance(value, Tensor) or value.numel() != 1:
            found = f"shape {tuple(value.shape)}" if isinstance(value, Tensor) else type(value).__name__
            raise SampleError(f"it must return the mean loss of the batch as a tensor, but returned {found}.")
        return value.reshape(()) if value.dim() else value


def own_loss(outputs: Any, samples: int, has_read_labels: bool | None) -> Loss | None:
    """Return the function that takes a model's own loss from outputs like these, or None if they have none.

    Args:
        outputs: of one batch.
        samples: its size. With more than one sample, a single number is no prediction.
        has_read_labels: whether the model has used the labels, or None if there is no tensor of labels. If it has, one
            number per sample is no prediction either.

    Example:
        >>> import torch
        >>> outputs = {"boxes": torch.tensor(1.0), "classes": torch.tensor([2.0])}
        >>> own_loss(outputs, 2, None)(outputs, None), own_loss(torch.zeros(2), 2, False)
        (tensor(3.), None)
    """

    def is_loss(value: Any) -> bool:
        if not isinstance(value, Tensor) or not value.is_floating_point():
            return False
        return value.dim() == 0 or (value.dim() == 1 and bool(has_read_labels or len(value) == 1 < samples))

    if entry(outputs, "loss") is not None:
        return lambda outputs, _: total(entry(outputs, "loss"))
    if isinstance(outputs, Mapping):
        are_losses = outputs and all(is_loss(value) or "loss" in str(key) for key, value in outputs.items())
        return whole_loss if are_losses else None
    if isinstance(outputs, tuple | list) and not hasattr(outputs, "logits"):
        # Beside the predictions of a model that has not seen the labels, a number is only a part of the loss.
        if has_read_labels is False:
            return None
        # A list of single numbers has one prediction for each sample.
        places = [place for place, value in enumerate(outputs) if is_loss(value)]
        is_found = places and (isinstance(outputs, tuple) or len(places) < len(outputs))
        return partial(loss_at, places[0]) if is_found else None
    return whole_loss if is_loss(outputs) else None


def entry(outputs: Any, name: str) -> Any:
    """Return an entry or an attribute of a model's outputs, or None."""
    return outputs.get(name) if isinstance(outputs, Mapping) else getattr(outputs, name, None)


def total(losses: Any) -> Any:
    """Return the mean of a tensor of losses, or the sum of such means in a dict or a list."""
    if isinstance(losses, Mapping):
        losses = list(losses.values())
    if isinstance(losses, list | tuple):
        return sum(total(loss) for loss in losses if loss is not None)
    return losses.mean() if isinstance(losses, Tensor) and losses.dim() else losses


def whole_loss(outputs: Any, _: Any) -> Any:
    """Return the loss of a model that returns nothing else."""
    return total(outputs)


def loss_at(place: int, outputs: Any, _: Any) -> Any:
    """Return the loss in a tuple."""
    return total(outputs[place])


def has_classes(outputs: Any, targets: Any) -> bool:
    """Return whether there are logits of several classes in dimension 1, and labels that each name one class."""
    logits = logits_of(outputs)
    labels = labels_of(targets)
    if not isinstance(logits, Tensor) or not isinstance(labels, Tensor) or logits.is_nested or logits.dim() < 2:
        return False
    if logits.shape[1] < 2 or labels.shape != logits[:, 0].shape or labels.is_complex():
        return False
    return bool((labels.long() == labels).all())


def is_classifier(outputs: Any, targets: Any) -> bool:
    """Return whether cross entropy applies: the labels are classes, or probabilities of classes."""
    logits = logits_of(outputs)
    labels = labels_of(targets)
    if not isinstance(logits, Tensor) or not isinstance(labels, Tensor) or not labels.is_floating_point():
        return has_classes(outputs, targets)
    if labels.shape != logits.shape or logits.dim() < 2 or logits.shape[1] < 2:
        return False
    return bool((labels >= 0).all() and ((labels.sum(1) - 1).abs() < 0.01).all())


def classifier_loss(outputs: Any, targets: Any) -> Tensor:
    """Return the cross entropy of a model's logits."""
    return F.cross_entropy(logits_of(outputs), labels_of(targets))
