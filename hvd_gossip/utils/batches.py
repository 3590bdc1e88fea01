"""Batches of any structure: how a model is called with one, and how its tensors are found."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hvd_gossip.utils.torch_internals import tree_leaves, tree_map, uncompiled

__all__ = [
    "LABEL_NAMES",
    "Arguments",
    "call_model",
    "copy_batch",
    "keywords_for",
    "map_tensors",
    "on_device",
    "signature_of",
    "tensors_of",
]

LABEL_NAMES = ("label", "label_ids")
"""The names that datasets give to what the models of transformers take as `labels`."""


class Arguments(NamedTuple):
    """Several positional arguments of a model."""

    values: tuple[Any, ...]


def call_model(call: Callable[..., Any], model: nn.Module, inputs: Any) -> Any:
    """Call a model with the inputs of a batch.

    Args:
        call: the model, or a function that runs it with the tensors of a replica.
        model: its `forward` tells whether a dict is passed as keyword arguments.
        inputs: a dict, `Arguments`, or the only argument.
    """
    if isinstance(inputs, Arguments):
        return call(*inputs.values)
    if isinstance(inputs, Mapping) and (keywords := keywords_for(model, inputs)):
        return call(**keywords)
    return call(inputs)


def keywords_for(model: nn.Module, inputs: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the entries of a dict that `forward` takes, or none if it needs an argument that the dict lacks.

    Example:
        >>> keywords_for(nn.Identity(), {"input": 1, "text": "one"}), keywords_for(nn.Identity(), {"x": 1})
        ({'input': 1}, {})
    """
    names, required, takes_all = signature_of(model)
    keywords = dict(inputs)
    for name in LABEL_NAMES:
        if name in keywords and name not in names and "labels" in names and "labels" not in keywords:
            keywords["labels"] = keywords.pop(name)
    if not required <= keywords.keys():
        return {}
    return {name: value for name, value in keywords.items() if takes_all or name in names}


def signature_of(model: nn.Module) -> tuple[list[str], set[str], bool]:
    """Return the names that the `forward` of a model takes, those that it needs, and whether it takes any other."""
    return parameters_of(getattr(type(uncompiled(model)), "forward", None))


@lru_cache
def parameters_of(forward: Any) -> tuple[list[str], set[str], bool]:
    """Return `signature_of` for the `forward` of a class."""
    try:
        _, *parameters = inspect.signature(forward).parameters.values()
    except TypeError, ValueError:
        # TorchScript has no signature.
        return [], set(), True
    named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    # Some wrappers get their `forward` when they are created.
    takes_all = forward is nn.Module.forward or any(p.kind is p.VAR_KEYWORD for p in parameters)
    return [p.name for p in named], {p.name for p in named if p.default is p.empty}, takes_all


def is_movable(value: Any) -> bool:
    """Return whether a value goes to a device as a whole, as tensors and `PackedSequence` do."""
    return callable(getattr(value, "to", None))


def map_tensors(function: Callable[[Any], Any], batch: Any) -> Any:
    """Apply a function to the tensors in a batch, and to other objects that have a method `to`."""
    if isinstance(batch, Tensor):
        return function(batch)
    return tree_map(lambda leaf: function(leaf) if is_movable(leaf) else leaf, batch, is_leaf=is_movable)


def on_device(batch: Any, device: torch.device) -> Any:
    """Return a batch on a device."""
    return map_tensors(lambda tensor: tensor.to(device), batch)


def copy_batch(batch: Any) -> Any:
    """Return a batch for one of several passes, since a model or a loss may write into its tensors."""
    return map_tensors(lambda value: value.clone() if isinstance(value, Tensor) else value, batch)


def tensors_of(batch: Any) -> list[Tensor]:
    """Return the tensors in a batch."""
    return [leaf for leaf in tree_leaves(batch) if isinstance(leaf, Tensor)]
