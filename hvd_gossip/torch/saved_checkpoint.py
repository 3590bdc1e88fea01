"""Reads a checkpoint of torch.distributed.checkpoint by what it contains.

`dcp.load` reads only the entries of the state dict that it is given. That is not enough if the saved structure is
unknown, for example which parameters have an optimizer state, or how many replicas there were.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

__all__ = [
    "Path",
    "SavedCheckpoint",
    "create_in_main_memory",
    "find_dicts",
    "get_entry",
    "open_checkpoint",
    "set_entry",
]

type Path = tuple[Any, ...]
"""The keys and list indices that lead to an entry of a nested state dict."""


class SavedCheckpoint:
    """The entries of a checkpoint, which each rank reads on its own.

    Args:
        reader: the storage reader of the checkpoint.
        metadata: what the reader has returned.
    """

    def __init__(self, reader: Any, metadata: Any) -> None:
        self._reader = reader
        self._metadata = metadata
        paths = metadata.planner_data if isinstance(metadata.planner_data, Mapping) else {}
        self._keys = {tuple(path): key for key, path in paths.items()}

    def paths_below(self, prefix: Path) -> list[Path]:
        """Return the paths of the entries below a prefix, without the prefix."""
        return [path[len(prefix) :] for path in self._keys if path[: len(prefix)] == prefix]

    def describe(self, path: Path) -> Tensor | None:
        """Return a meta tensor with the shape and the dtype of an entry, or None if the entry is not a tensor."""
        entry = self._metadata.state_dict_metadata[self._keys[path]]
        if not hasattr(entry, "size"):
            return None
        return torch.empty(entry.size, dtype=entry.properties.dtype, device="meta")

    def read(self, targets: Mapping[Path, Tensor | None]) -> dict[Path, Any]:
        """Return some entries. Tensors are read into their targets, which may be sharded in any way."""
        from torch.distributed.checkpoint import DefaultLoadPlanner

        values = {self._keys[path]: target for path, target in targets.items()}
        planner = DefaultLoadPlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
        planner.set_up_planner(values, self._metadata, is_coordinator=True)
        self._reader.set_up_storage_reader(self._metadata, True)
        plan = self._reader.prepare_local_plan(planner.create_local_plan())
        (plan,) = self._reader.prepare_global_plan([plan])
        self._reader.read_data(plan, planner).wait()
        return {path: planner.state_dict[self._keys[path]] for path in targets}

    def allocate(self, prefix: Path, create: Callable[[Path, Tensor], Tensor]) -> dict[Path, Tensor | None]:
        """Return a target for each entry below a prefix; `create` is given the rest of its path and a meta tensor."""
        targets: dict[Path, Tensor | None] = {}
        for path in self.paths_below(prefix):
            saved = self.describe(prefix + path)
            targets[path] = None if saved is None else create(path, saved)
        return targets

    def read_below(self, prefix: Path, create: Callable[[Path, Tensor], Tensor]) -> dict[str, Any]:
        """Return the nested dictionary below a prefix. The format keeps no empty dictionaries, and keys are strings."""
        targets = {prefix + path: target for path, target in self.allocate(prefix, create).items()}
        tree: dict[str, Any] = {}
        for path, value in self.read(targets).items():
            set_entry(tree, path[len(prefix) :], value)
        return tree


def open_checkpoint(reader: Any) -> SavedCheckpoint | None:
    """Return the checkpoint of a storage reader, or None if it cannot be read; `dcp.load` then reports the reason."""
    try:
        return SavedCheckpoint(reader, reader.read_metadata())
    except Exception:
        return None


def create_in_main_memory(path: Path, saved: Tensor) -> Tensor:
    """Return a target for a saved tensor. Optimizers move their state to the right device when they load it."""
    return torch.zeros_like(saved, device="cpu")


def find_dicts(tree: Any, path: Path = ()) -> Iterator[tuple[Path, dict[Any, Any]]]:
    """Yield all dictionaries in a nested state dict, with their paths as a checkpoint stores them."""
    if isinstance(tree, dict):
        yield path, tree
        for key, value in tree.items():
            yield from find_dicts(value, (*path, str(key)))
    elif isinstance(tree, list):
        for index, value in enumerate(tree):
            yield from find_dicts(value, (*path, index))


def get_entry(tree: Any, path: Path) -> Any:
    """Return an entry of a nested state dict, or None if there is none."""
    for key in path:
        if isinstance(tree, Mapping):
            tree = tree.get(key)
        elif isinstance(tree, list) and isinstance(key, int) and key < len(tree):
            tree = tree[key]
        else:
            return None
    return tree


def set_entry(tree: Any, path: Path, value: Any) -> None:
    """Set an entry of a nested state dict, and create the dictionaries and lists that lead to it."""
    key = path[0]
    if isinstance(tree, list):
        tree.extend([None] * (key + 1 - len(tree)))
    if len(path) == 1:
        tree[key] = value
        return
    if get_entry(tree, (key,)) is None:
        tree[key] = [] if isinstance(path[1], int) else {}
    set_entry(tree[key], path[1:], value)
