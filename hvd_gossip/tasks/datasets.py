"""Batches from any of torch's map-style datasets, whether it hands out single items or whole batches.

Every batch becomes a pair of inputs and targets. A dict is both, so its second part stays empty.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

from hvd_gossip.tasks.base import SampleError, Samples
from hvd_gossip.tasks.labels import LABELS
from hvd_gossip.utils.batches import Arguments
from hvd_gossip.utils.torch_internals import tree_flatten, tree_unflatten

__all__ = [
    "Augment",
    "Collate",
    "ConvertedSamples",
    "augmented",
    "check_dataset",
    "fetch",
    "fetch_augmented",
    "is_dict_batch",
    "targets_of",
]

Augment = Callable[[Any, torch.Generator], Any]
Collate = Callable[[Any], Any]
FORMS = "a pair (input, target), a longer tuple that ends with the target, or a dict"
ADVICE = "Use one shape for all samples, or give the Task a collate_fn that pads them."


@dataclass(frozen=True)
class ConvertedSamples:
    """Samples whose batches get the form that a model needs.

    Attributes:
        samples: as the task file has made them.
        convert: maps the inputs and the targets of a batch to new ones.
    """

    samples: Samples
    convert: Callable[[Any, Any], tuple[Any, Any]]

    def __len__(self) -> int:
        return len(self.samples)

    def __getitems__(self, indices: list[int]) -> tuple[Any, Any]:
        return self.convert(*self.samples.__getitems__(indices))


def check_dataset(dataset: Any) -> None:
    """Check that a dataset has samples that can be taken by their index."""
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


def fetch(dataset: Any, indices: list[int], collate_fn: Collate | None = None) -> tuple[Any, Any]:
    """Return the inputs and targets of the samples at these indices.

    Raises:
        ValueError: the samples have none of the usual forms, or differ in shape.

    Example:
        >>> fetch([(np.zeros(1), 4), (np.ones(1), 7)], [1])
        (tensor([[1.]]), tensor([7]))
        >>> fetch([{"ids": [1, 2], "text": "a b"}], [0])
        ({'ids': tensor([[1, 2]]), 'text': ['a b']}, ())
    """
    if getattr(dataset, "__getitems__", None):
        found = dataset.__getitems__(indices)
    elif type(dataset) is TensorDataset and collate_fn is None:
        found = dataset[torch.as_tensor(indices)]
    else:
        items = [dataset[index] for index in indices]
        return collate(items, indices) if collate_fn is None else split_batch(collate_fn(items))
    if collate_fn is not None:
        return split_batch(collate_fn(found))
    # Torch's own datasets, such as Subset, return a list of items.
    if isinstance(found, list) and len(found) == len(indices) and all(map(is_item, found)):
        return collate(found, indices)
    return split_batch(found)


def fetch_augmented(
    samples: Any, indices: list[int], augment: Augment | None, generator: torch.Generator
) -> tuple[Any, Any]:
    """Return a training batch. Samples with a method of this name can augment their inputs while they read them."""
    # A wrapper that forwards unknown attributes to its dataset must not be bypassed.
    if hasattr(type(samples), "fetch_augmented"):
        return samples.fetch_augmented(indices, augment, generator)
    inputs, targets = fetch(samples, indices)
    return augmented(inputs, augment, generator), targets


def augmented(inputs: Any, augment: Augment | None, generator: torch.Generator) -> Any:
    """Return the inputs of a batch after the task's augmentation, which gets several inputs as a tuple."""
    if augment is None:
        return inputs
    if isinstance(inputs, Arguments):
        return Arguments(tuple(augment(inputs.values, generator)))
    return augment(inputs, generator)


def is_dict_batch(targets: Any) -> bool:
    """Return whether the second part of a batch is empty, because the first is a dict."""
    return isinstance(targets, tuple) and not targets


def targets_of(inputs: Any, targets: Any) -> Any:
    """Return what the loss and the metric get besides the outputs."""
    return inputs if is_dict_batch(targets) else targets


def is_item(value: object) -> bool:
    """Return whether a value has parts, as a sample has and a tensor has not."""
    return isinstance(value, tuple | list | Mapping)


def describe(value: object) -> str:
    """Return the type of a value, with the number of its parts."""
    parts = f" of {len(value)}" if isinstance(value, tuple | list) else ""
    return f"a {type(value).__name__}{parts}"


def split(value: Any, owner: str) -> tuple[Any, Any]:
    """Return the inputs and the targets of a sample or a batch."""
    if isinstance(value, Mapping):
        return dict(value), ()
    if not isinstance(value, tuple | list) or len(value) < 2:
        raise SampleError(f"{owner} must be {FORMS}, but got {describe(value)}")
    *inputs, targets = value
    return inputs[0] if len(inputs) == 1 else Arguments(tuple(inputs)), targets


def split_batch(batch: Any) -> tuple[Any, Any]:
    """Return the inputs and the targets of a batch that the user's code has made."""
    inputs, targets = split(batch, "a batch")
    if isinstance(inputs, Arguments):
        return Arguments(tuple(converted(value, "input") for value in inputs.values)), converted(targets, "target")
    if is_dict_batch(targets) and isinstance(inputs, dict):
        return {key: converted(value, part_of(key)) for key, value in inputs.items()}, ()
    return converted(inputs, "input"), converted(targets, "target")


def converted(value: Any, part: str) -> Any:
    """Return numbers as a tensor. Other values are for the task's augment, its model or its loss to understand."""
    if isinstance(value, np.ndarray) or (part == "target" and isinstance(value, list) and is_numeric(value)):
        return as_tensor(value, part)
    return value


def part_of(key: Any) -> str:
    """Return whether an entry of a dict is an "input" or a "target"."""
    return "target" if key in LABELS else "input"


def collate(items: Sequence[Any], indices: list[int]) -> tuple[Any, Any]:
    """Join items to a batch. Unlike `default_collate`, this keeps tuples, and names the sample that does not fit."""
    inputs, targets = zip(*(split(item, f"sample {i}") for i, item in zip(indices, items, strict=True)), strict=True)
    if not is_dict_batch(targets[0]):
        if isinstance(targets[0], str):
            raise SampleError(
                f"the target of sample {indices[0]} must be a tensor or convertible to one, but got a str"
            )
        return join(inputs, indices, "input", "input"), join(targets, indices, "target", "target")
    for index, sample in zip(indices, inputs, strict=True):
        if sample.keys() != inputs[0].keys():
            raise SampleError(f"sample {index} has the keys {list(sample)}, but sample {indices[0]} {list(inputs[0])}")
    return {key: join([item[key] for item in inputs], indices, part_of(key), f"entry {key!r}") for key in inputs[0]}, ()


def join(values: Sequence[Any], indices: list[int], part: str, title: str) -> Any:
    """Join one part of all samples, which may be a structure of tensors."""
    if is_numeric(values[0]) or isinstance(values[0], Tensor):
        return stack(values, indices, part, title)
    # Tokenizers return a mapping that is not a dict.
    flattened = [tree_flatten(dict(v) if isinstance(v, Mapping) else v, is_leaf=is_numeric) for v in values]
    structure = flattened[0][1]
    for index, (_, other) in zip(indices, flattened, strict=True):
        if other != structure:
            raise SampleError(
                f"the {title} of sample {index} has other parts than that of sample {indices[0]}. {ADVICE}"
            )
    columns = zip(*(leaves for leaves, _ in flattened), strict=True)
    return tree_unflatten([join_leaves(column, indices, part, title) for column in columns], structure)


def join_leaves(values: Sequence[Any], indices: list[int], part: str, title: str) -> Any:
    """Join values without parts: numbers to a tensor, and strings to a list."""
    # In a worker, `default_collate` would stack tensors in shared memory, which may be full.
    if is_numeric(values[0]) or isinstance(values[0], Tensor):
        return stack(values, indices, part, title)
    if all(value is None for value in values):
        return None
    try:
        return default_collate(list(values))
    except TypeError:
        raise SampleError(
            f"the {title} of sample {indices[0]} must be a tensor or convertible to one, but got "
            f"{describe(values[0])}. Convert it in the dataset, or give the Task a collate_fn."
        ) from None


def is_numeric(value: Any) -> bool:
    """Return whether a value is a number, an array, or a list or tuple of numbers, which becomes a single tensor."""
    if type(value) not in (list, tuple):
        return isinstance(value, np.ndarray | np.number | np.bool_ | int | float)
    while type(value) in (list, tuple) and value:
        value = value[0]
    return isinstance(value, np.number | np.bool_ | int | float | list)


def stack(values: Sequence[Any], indices: list[int], part: str, title: str) -> Tensor:
    """Stack one tensor of each sample."""
    tensors = [as_tensor(value, part, f"sample {index}") for index, value in zip(indices, values, strict=True)]
    for index, tensor in zip(indices, tensors, strict=True):
        if tensor.shape != tensors[0].shape:
            raise SampleError(
                f"the {title} of sample {index} has shape {tuple(tensor.shape)}, but sample {indices[0]} has "
                f"{tuple(tensors[0].shape)}. {ADVICE}"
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
