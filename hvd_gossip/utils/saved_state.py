"""A model's state in a checkpoint: whether it fits, and its Python attributes as values for `weights_only`."""

from __future__ import annotations

import random
import re
import warnings
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.utils.model_state import DELETED, IMMUTABLE, STRUCTURE, Change, Snapshot, read, write

__all__ = ["check_same_tensors", "decode_changes", "encode_changes", "readable"]

SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset, torch.Size)}
MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}
GENERATORS: dict[str, Any] = {"Random": random.Random, "RandomState": np.random.RandomState}
BITS: dict[str, Any] = {kind.__name__: kind for kind in np.random.BitGenerator.__subclasses__()}


class UnsupportedValueError(Exception):
    """A checkpoint cannot hold a value."""


def check_same_tensors(saved: Mapping[str, Sequence[int]], own: Mapping[str, Sequence[int]]) -> None:
    """Check that a model has the tensors of a checkpoint, given the shapes of both by name.

    Raises:
        ValueError: names the first tensor that differs.
    """
    for name in {**saved, **own}:
        if name not in saved or name not in own:
            raise ValueError(f"{name!r} is only in the {'saved state' if name in saved else 'model'}")
        if tuple(saved[name]) != tuple(own[name]):
            raise ValueError(f"{name!r} was saved with shape {tuple(saved[name])}, but now has {tuple(own[name])}")
    # The states of optimizers and algorithms are stored by position.
    for before, now in zip(saved, own, strict=True):
        if before != now:
            raise ValueError(f"{now!r} now comes before {before!r}")


def warn_of_loss(attribute: str) -> None:
    """Warn of an attribute that cannot be saved."""
    warnings.warn(
        f"Checkpoints cannot hold the model's attribute {attribute}, so a resumed run starts with its initial value. "
        "If later steps depend on it, keep it in tensors, numbers, lists or dicts.",
        stacklevel=1,
    )


def encode_changes(
    changes: Iterable[Change], snapshot: Snapshot, on_loss: Callable[[str], None] = warn_of_loss
) -> dict[str, Any]:
    """Return changes by the paths of their objects. Hooks and training modes are left out, since a run sets them.

    `on_loss` gets the name and the kind of each attribute that cannot be saved.
    """
    paths = {id(value): path for path, value in snapshot.objects.items()}
    saved: dict[str, Any] = {}
    for path, target, content in changes:
        if STRUCTURE.search(path):
            continue
        entries = content.items() if isinstance(target, dict) else [(None, content)]
        for key, value in entries:
            if key == "training":
                continue
            try:
                entry = [encode(key, paths), encode(value, paths)]
            except (UnsupportedValueError, RecursionError) as error:
                name = readable(path if key is None else f"{path}/{key}")
                on_loss(f"{name!r} ({error})")
            else:
                saved.setdefault(path, []).append(entry)
    return saved


def decode_changes(saved: Mapping[str, Any], snapshot: Snapshot, device: torch.device) -> list[Change]:
    """Return the changes that `encode_changes` has saved, for another instance of the model.

    Raises:
        ValueError: that instance lacks one of the objects.
    """
    changes = []
    for path, entries in saved.items():
        target = find(snapshot, path)
        content = {decode(key, snapshot, device): decode(value, snapshot, device) for key, value in entries}
        changes.append(Change(path, target, content if isinstance(target, dict) else content[None]))
    return changes


def find(snapshot: Snapshot, path: str) -> Any:
    """Return the object at a path."""
    if path not in snapshot.objects:
        raise ValueError(f"the model has no attribute {readable(path)!r}")
    return snapshot.objects[path]


def readable(path: str) -> str:
    """Return a path as the user would write it.

    Example:
        >>> readable("._modules/encoder._buffers/mean")
        'encoder.mean'
    """
    parts = re.split(r"[./]", path)
    return ".".join(part for part in parts if part not in ("", "_modules", "_buffers", "_parameters"))


def encode(value: Any, paths: Mapping[int, str]) -> Any:
    """Return a number or a string as it is, and any other value as a list that begins with the name of its kind."""
    kind = type(value)
    if kind in IMMUTABLE:
        return value
    if value is DELETED:
        return ["deleted"]
    # Constant tuples are shared, so another instance of the model need not have them in the same place.
    if id(value) in paths and not isinstance(value, tuple):
        return ["path", paths[id(value)]]
    if isinstance(value, Tensor) and not value.is_nested:
        return ["tensor", value.detach().as_subclass(Tensor).clone(), value.is_cpu]
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc":
        return ["array", torch.from_numpy(np.array(value)), isinstance(value, np.generic)]
    if kind in SEQUENCES.values():
        return [kind.__name__, [encode(item, paths) for item in value]]
    if kind in MAPPINGS.values():
        return [kind.__name__, [[encode(key, paths), encode(item, paths)] for key, item in value.items()]]
    if kind is deque:
        return ["deque", encode(list(value), paths), value.maxlen]
    if kind in GENERATORS.values():
        return [kind.__name__, encode(read(value), paths)]
    if kind is np.random.Generator:
        return ["NumPy", encode(read(value), paths)]
    if kind is torch.Generator:
        return ["Generator", read(value), value.device.type == "cpu"]
    if kind in (torch.dtype, torch.device):
        return ["constant", value]
    raise UnsupportedValueError(f"a {kind.__name__}")


def decode(saved: Any, snapshot: Snapshot, device: torch.device) -> Any:
    """Return the value that `encode` has saved."""
    if not isinstance(saved, list):
        return saved
    kind, *parts = saved
    if kind == "deleted":
        return DELETED
    if kind == "path":
        return find(snapshot, parts[0])
    if kind == "tensor":
        return parts[0].to("cpu" if parts[1] else device, copy=True)
    if kind == "array":
        array = parts[0].numpy().copy()
        return array[()] if parts[1] else array
    if kind in SEQUENCES:
        return SEQUENCES[kind]([decode(item, snapshot, device) for item in parts[0]])
    if kind in MAPPINGS:
        return MAPPINGS[kind]({decode(key, snapshot, device): decode(item, snapshot, device) for key, item in parts[0]})
    if kind == "deque":
        return deque(decode(parts[0], snapshot, device), parts[1])
    if kind == "constant":
        return parts[0]
    if kind == "Generator":
        return torch.Generator("cpu" if parts[1] else device).set_state(parts[0])
    state = decode(parts[0], snapshot, device)
    generator = GENERATORS[kind]() if kind in GENERATORS else np.random.Generator(BITS[state["bit_generator"]]())
    write(generator, state)
    return generator
