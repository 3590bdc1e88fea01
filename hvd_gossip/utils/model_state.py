"""Everything that a forward pass can change in a model: buffers, parameters and Python attributes.

A `Snapshot` finds such changes and undoes them. Objects keep their identity, so hooks and closures that refer to the
model keep working, which they would not do with a deep copy.
"""

from __future__ import annotations

import random
import re
import sys
import sysconfig
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import chain
from operator import is_
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

__all__ = [
    "DELETED",
    "GENERATORS",
    "IMMUTABLE",
    "STRUCTURE",
    "Change",
    "Snapshot",
    "apply",
    "is_of_user",
    "is_users_module",
    "preserved",
    "read",
    "write",
]

PACKAGE = Path(__file__).parents[1]
DELETED = object()
"""The value of an entry that was removed from a dictionary."""
IMMUTABLE = frozenset({bool, int, float, complex, str, bytes, type(None)})
STRUCTURE = re.compile(r"\._(parameters|\w*hooks\w*)$")
"""The paths at which a module keeps its parameters and its hooks."""
GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)


class Change(NamedTuple):
    """The new content of one mutable object of a model.

    Attributes:
        path: where the object is, such as "encoder.queue". The path of an object's attributes ends in a dot.
        target: the object.
        content: the entries that differ, for a dictionary, and otherwise the result of `read`. A bool is the
            `requires_grad` of a parameter.
    """

    path: str
    target: Any
    content: Any


class Snapshot:
    """The state of a model at one moment.

    It covers modules, containers, tensors, arrays, random number generators, and instances of the user's own classes.
    It does not look into functions, or into other objects of libraries.

    Args:
        model: the model, or a container of anything that has state.
        ignored: tensors whose values are neither copied nor compared.
        with_structure: whether to cover which parameters and hooks the modules have. FSDP manages these itself.

    Attributes:
        objects: everything that was found, by path.

    Example:
        >>> model = nn.Linear(1, 1)
        >>> snapshot = Snapshot(model)
        >>> model.calls = 1
        >>> [change.content for change in snapshot.restore()], hasattr(model, "calls")
        ([{'calls': 1}], False)
    """

    def __init__(self, model: Any, ignored: Iterable[Tensor] = (), with_structure: bool = True) -> None:
        self.objects: dict[str, Any] = {}
        self._containers: list[Change] = []
        self._values: list[Change] = []
        self._flags: list[Change] = []
        self._walk(model, set(map(id, ignored)))
        if not with_structure:
            self._containers = [saved for saved in self._containers if not STRUCTURE.search(saved.path)]
        self._views = [items_of(saved.target) for saved in self._containers]
        self._lengths = list(map(len, self._views))
        self._items = list(chain.from_iterable(self._views))

    def _walk(self, model: Any, ignored: set[int]) -> None:
        seen: set[int] = set()
        pending: deque[tuple[str, Any]] = deque([("", model)])
        while pending:
            path, value = pending.popleft()
            if id(value) in seen:
                continue
            seen.add(id(value))
            self.objects[path] = value
            if isinstance(value, nn.Parameter):
                self._flags.append(Change(f"{path}/requires_grad", value, value.requires_grad))
                self.objects[self._flags[-1].path] = value
            children: Iterable[tuple[Any, Any]] = ()
            if isinstance(value, dict):
                self._containers.append(Change(path, value, dict(value)))
                children = value.items()
            elif isinstance(value, list | set | deque):
                self._containers.append(Change(path, value, list(value)))
                children = () if isinstance(value, set) else enumerate(value)
            elif isinstance(value, tuple):
                children = enumerate(value)
            elif has_values(value) and id(value) not in ignored:
                self._values.append(Change(path, value, read(value)))
            elif isinstance(value, torch.jit.ScriptModule):
                children = (*value.named_parameters(), *value.named_buffers())
            elif isinstance(value, nn.Module | SimpleNamespace) or is_users_object(value):
                pending.append((f"{path}.", vars(value)))
            prefix = path if path.endswith(".") else f"{path}/"
            pending.extend((f"{prefix}{key}", child) for key, child in children if type(child) not in IMMUTABLE)

    def changes(self) -> list[Change]:
        """Return how the model differs from the snapshot."""
        return [change for _, change in self._differences()]

    def restore(self) -> list[Change]:
        """Return the model to the snapshot, and return the changes that this has undone."""
        differences = self._differences()
        for saved, _ in differences:
            if isinstance(saved.target, dict):
                saved.target.clear()
            write(saved.target, saved.content)
        return [change for _, change in differences]

    def _differences(self) -> list[tuple[Change, Change]]:
        """Return the old and the new content of each object that has changed."""
        found = [(old, read(old.target)) for old in self._values if not has_content(old.target, old.content)]
        found += [(old, not old.content) for old in self._flags if old.target.requires_grad != old.content]
        # One comparison of all items is several times faster than one for each container.
        has_lengths = list(map(len, self._views)) == self._lengths
        if not has_lengths or not all(map(is_, chain.from_iterable(self._views), self._items)):
            for old in self._containers:
                if isinstance(old.target, dict):
                    if entries := changed_entries(old.content, old.target):
                        found.append((old, entries))
                elif len(old.target) != len(old.content) or not all(map(is_, old.target, old.content)):
                    found.append((old, list(old.target)))
        return [(old, old._replace(content=content)) for old, content in found]


def apply(changes: Iterable[Change]) -> None:
    """Redo changes that `Snapshot.restore` has undone."""
    for change in changes:
        write(change.target, change.content)


@contextmanager
def preserved(model: nn.Module, ignored: Iterable[Tensor] = (), with_structure: bool = False) -> Iterator[Snapshot]:
    """Undo what happens to a model inside. The arguments are those of `Snapshot`."""
    snapshot = Snapshot(model, ignored, with_structure)
    try:
        yield snapshot
    finally:
        snapshot.restore()


def items_of(container: Any) -> Any:
    """Return a live view of the values of a container."""
    return container.values() if isinstance(container, dict) else container


def changed_entries(old: dict[Any, Any], new: dict[Any, Any]) -> dict[Any, Any]:
    """Return the entries that turn one dictionary into another."""
    changed = {key: value for key, value in new.items() if not is_same_item(old.get(key, DELETED), value)}
    return changed | {key: DELETED for key in old if key not in new}


def is_same_item(old: Any, new: Any) -> bool:
    """Return whether an assignment has left an entry as it was."""
    return old is new or (type(old) is type(new) and type(old) in IMMUTABLE and old == new)


def has_values(value: Any) -> bool:
    """Return whether `read` can copy the content of an object that is not a container."""
    if isinstance(value, Tensor):
        is_dense = value.layout == torch.strided and not (value.is_nested or value.is_quantized or value.is_meta)
        return is_dense and not nn.parameter.is_lazy(value)
    if isinstance(value, np.ndarray):
        return value.flags.writeable and not value.dtype.hasobject
    return isinstance(value, GENERATORS) and not isinstance(value, random.SystemRandom)


def is_users_object(value: Any) -> bool:
    """Return whether a value is an instance of one of the user's classes, and has attributes."""
    return is_users_module(type(value).__module__) and isinstance(getattr(value, "__dict__", None), dict)


@cache
def is_users_module(name: str) -> bool:
    """Return whether a Python module is the main script or another file of the user."""
    file = getattr(sys.modules.get(name), "__file__", None)
    return name == "__main__" or (file is not None and is_of_user(Path(file)))


def is_of_user(path: Path) -> bool:
    """Return whether a file belongs neither to Python, nor to this package, nor to an installed one."""
    is_library = any(path.is_relative_to(folder) for folder in (PACKAGE, sysconfig.get_path("stdlib")))
    return path.is_file() and not is_library and not {"site-packages", "dist-packages"} & set(path.parts)


def read(target: Any) -> Any:
    """Return a copy of the values of a tensor or an array, or the state of a generator."""
    if isinstance(target, Tensor):
        return target.detach().clone()
    if isinstance(target, np.ndarray):
        return target.copy()
    if isinstance(target, torch.Generator):
        return target.get_state()
    if isinstance(target, np.random.Generator):
        return target.bit_generator.state
    return target.getstate() if isinstance(target, random.Random) else target.get_state(legacy=False)


def has_content(target: Any, content: Any) -> bool:
    """Return whether an object still has what `read` returned."""
    if isinstance(target, Tensor):
        if (target.shape, target.dtype, target.device) != (content.shape, content.dtype, content.device):
            return False
        return torch.equal(target, content) or bool(((target == content) | (target.isnan() & content.isnan())).all())
    return is_equal(target if isinstance(target, np.ndarray) else read(target), content)


def is_equal(first: Any, second: Any) -> bool:
    """Compare two arrays, or two states of a generator."""
    if isinstance(first, dict):
        return all(is_equal(value, second[key]) for key, value in first.items())
    if isinstance(first, np.ndarray):
        return first.tobytes() == second.tobytes()
    return torch.equal(first, second) if isinstance(first, Tensor) else bool(first == second)


def write(target: Any, content: Any) -> None:
    """Give an object the content of a `Change`."""
    if isinstance(target, dict):
        for key, value in content.items():
            if value is DELETED:
                target.pop(key, None)
            else:
                target[key] = value
    elif isinstance(target, list | deque):
        target.clear()
        target.extend(content)
    elif isinstance(target, set):
        target.clear()
        target.update(content)
    elif isinstance(target, Tensor):
        if isinstance(content, bool):
            target.requires_grad_(content)
        elif (target.shape, target.dtype) == (content.shape, content.dtype):
            target.data.copy_(content)
        else:
            target.data = content.clone()
    elif isinstance(target, np.ndarray):
        target[...] = content
    elif isinstance(target, np.random.Generator):
        target.bit_generator.state = content
    elif isinstance(target, random.Random):
        target.setstate(content)
    else:
        target.set_state(content)
