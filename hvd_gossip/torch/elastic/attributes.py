"""Carries what a script's own state or handler has saved in its attributes over to a new process.

Some attributes are saved copies, and others refer to the script's objects, which a new process builds again. An
attribute counts as a copy if `save` has assigned it, or if it holds only plain data.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch import Tensor

__all__ = ["put_back", "save_and_collect"]


def save_and_collect(owner: Any, save: Callable[[], None], excluded: Collection[str]) -> dict[str, Any]:
    """Call `save`, and return the attributes of an object that are saved copies."""
    before = dict(vars(owner))
    save()
    attributes = {name: value for name, value in vars(owner).items() if name not in excluded}
    return {name: value for name, value in attributes.items() if value is not before.get(name) or is_data(value)}


def is_data(value: Any) -> bool:
    if isinstance(value, dict):
        return all(map(is_data, value.values()))
    if isinstance(value, list | tuple | set | frozenset):
        return all(map(is_data, value))
    if isinstance(value, Tensor):
        return not value.requires_grad
    return value is None or isinstance(value, Number | str | bytes | np.ndarray | np.generic)


def put_back(owner: Any, attributes: Mapping[str, Any]) -> None:
    """Give an object these attributes. Containers and tensors are filled in place, as the script may hold them too."""
    for name, value in attributes.items():
        old = vars(owner).get(name)
        is_alike = type(old) is type(value)
        if is_alike and isinstance(old, dict | set):
            old.clear()
            old.update(value)
        elif is_alike and isinstance(old, list):
            old[:] = value
        elif is_alike and isinstance(old, Tensor) and (old.shape, old.dtype) == (value.shape, value.dtype):
            with torch.no_grad():
                old.copy_(value)
        elif is_alike and isinstance(old, np.ndarray) and (old.shape, old.dtype) == (value.shape, value.dtype):
            old[...] = value
        else:
            vars(owner)[name] = value
