"""Batches from any of torch's map-style datasets, whether it hands out single items or whole batches."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from hvd_gossip.tasks.base import SampleError

__all__ = ["Augment", "check_dataset", "fetch", "fetch_augmented"]

Augment = Callable[[Tensor, torch.Generator], Tensor]


def check_dataset(dataset: Any) -> None:
    """Check that a dataset has samples that can be taken by their index, and try the first ones."""
    if isinstance(dataset, DataLoader):
        raise SampleError(
            "expected a dataset, but got a DataLoader. Pass its dataset; each replica draws its own batches."
        )
    has_items = hasattr(dataset, "__getitems__") or (
        hasattr(dataset, "__getitem__") and not isinstance(dataset, IterableDataset)
    )
    if not has_items or not hasattr(dataset, "__len__"):
        raise SampleError(
            f"expected a dataset with __len__ and either __getitem__ or __getitems__, but got {describe(dataset)}"
        )
    if not len(dataset):
        raise SampleError("the dataset is empty, but needs at least one sample")
    # Two items could pass for the inputs and targets of a batch.
    fetch(dataset, list(range(min(3, len(dataset)))))


def fetch(dataset: Any, indices: list[int]) -> tuple[Tensor, Tensor]:
    """Return the inputs and targets of the samples at these indices.

    Raises:
        ValueError: the samples are no pairs of numbers or arrays, or differ in shape.

    Example:
        >>> fetch([(np.zeros(1), 4), (np.ones(1), 7)], [1])
        (tensor([[1.]]), tensor([7]))
    """
    if getattr(dataset, "__getitems__", None):
        found = dataset.__getitems__(indices)
    elif type(dataset) is TensorDataset:
        found = dataset[torch.as_tensor(indices)]
    else:
        return collate([dataset[index] for index in indices], indices)
    # Torch's own datasets, such as Subset, return a list of items.
    if isinstance(found, list) and len(found) == len(indices) and (len(found) != 2 or all(map(is_item, found))):
        return collate(found, indices)
    if not is_pair(found):
        raise SampleError(f"a batch must be a pair (inputs, targets), but got {describe(found)}")
    # Inputs of other types are for the task's augment or its model to understand.
    inputs, targets = found
    return (
        as_tensor(inputs, "input") if isinstance(inputs, np.ndarray) else inputs,
        as_tensor(targets, "target") if isinstance(targets, np.ndarray | list) else targets,
    )


def fetch_augmented(
    samples: Any, indices: list[int], augment: Augment | None, generator: torch.Generator
) -> tuple[Tensor, Tensor]:
    """Return a training batch. Samples with a method of this name can augment their inputs while they read them."""
    # A wrapper that forwards unknown attributes to its dataset must not be bypassed.
    if hasattr(type(samples), "fetch_augmented"):
        return samples.fetch_augmented(indices, augment, generator)
    inputs, targets = fetch(samples, indices)
    return inputs if augment is None else augment(inputs, generator), targets


def is_item(value: object) -> bool:
    """Return whether a value has parts, as a sample has and a tensor has not."""
    return isinstance(value, tuple | list | Mapping)


def is_pair(value: object) -> bool:
    """Return whether a value can be an input with its target."""
    return isinstance(value, tuple | list) and len(value) == 2


def describe(value: object) -> str:
    """Return the type of a value, with the number of its parts."""
    parts = f" of {len(value)}" if isinstance(value, tuple | list) else ""
    return f"a {type(value).__name__}{parts}"


def collate(items: Sequence[Any], indices: list[int]) -> tuple[Tensor, Tensor]:
    """Join items to a batch; unlike torch's function, it names the sample that does not fit."""
    for index, item in zip(indices, items, strict=True):
        if not is_pair(item):
            raise SampleError(
                f"sample {index} must be a pair (input, target) as in TensorDataset, but got {describe(item)}"
            )
    inputs, targets = zip(*items, strict=True)
    return stack(inputs, indices, "input"), stack(targets, indices, "target")


def stack(values: Sequence[Any], indices: list[int], part: str) -> Tensor:
    """Stack the inputs or the targets of samples."""
    tensors = [as_tensor(value, part, f"sample {index}") for index, value in zip(indices, values, strict=True)]
    for index, tensor in zip(indices, tensors, strict=True):
        if tensor.shape != tensors[0].shape:
            raise SampleError(
                f"the {part} of sample {index} has shape {tuple(tensor.shape)}, but sample {indices[0]} has "
                f"{tuple(tensors[0].shape)}. Use one shape for all samples, or pad them in __getitems__."
            )
    return torch.stack(tensors)


def as_tensor(value: Any, part: str, owner: str = "a batch") -> Tensor:
    """Return numbers of NumPy or Python in the types that models and losses expect; a tensor stays as it is."""
    if isinstance(value, Tensor):
        return value
    is_plain = isinstance(value, np.ndarray | np.generic | int | float | list | tuple)
    if not is_plain or (array := np.asarray(value)).dtype.kind not in "biufc":
        raise SampleError(f"the {part} of {owner} must be a tensor or convertible to one, but got {describe(value)}")
    # The copy serves arrays that torch refuses: flipped, read-only, or of the other byte order.
    tensor = torch.from_numpy(array.astype(array.dtype.newbyteorder("="), order="C"))
    if tensor.is_floating_point():
        return tensor.to(torch.get_default_dtype())
    return tensor.long() if part == "target" and array.dtype.kind in "iu" else tensor
