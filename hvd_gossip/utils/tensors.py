"""Access to the values of a user's tensor, whatever its memory layout."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from itertools import groupby
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.dlpack import from_dlpack, to_dlpack

from hvd_gossip.utils.torch_internals import guard_forms

__all__ = ["FormCache", "as_array", "buckets_of", "contiguous_values", "has_no_gaps", "is_packed", "norms"]


class FormCache[T]:
    """Keeps the last result that depends only on the *forms* of some tensors: all but their values and addresses.

    Reading each tensor's attributes in each step takes several times as long as comparing all forms in one call. Lists
    with None, wrappers or sparse tensors are not cached. The cache keeps no tensor alive.

    Example:
        >>> cache = FormCache()
        >>> [cache.get([torch.rand(length)], lambda: text) for length, text in [(2, "a"), (2, "b"), (3, "c")]]
        ['a', 'a', 'c']
    """

    def __init__(self) -> None:
        self._last: tuple[object, Callable[..., bool], T] | None = None

    def get(self, tensors: Sequence[Any], compute: Callable[[], T], key: object = None) -> T:
        """Return the result of `compute`, which may also depend on a key."""
        full_key = (len(tensors), key)
        if self._last:
            last_key, have_same_forms, result = self._last
            if last_key == full_key and have_same_forms(*tensors):
                return result
        result = compute()
        # A guard never accepts a list that has the same tensor twice.
        guard = guard_forms(tensors) if len(set(map(id, tensors))) == len(tensors) else None
        self._last = guard and (full_key, guard, result)
        return result

    def __reduce__(self) -> tuple[type, tuple[()]]:
        """Let copies start empty, since a guard cannot be copied."""
        return FormCache, ()


def as_array(tensor: Tensor) -> np.ndarray:
    """Return an array that shares the memory of a CPU tensor. The tensor must not be resized while it is in use.

    `Tensor.numpy` would make the tensor's storage unresizable for good, so it is called on an alias.
    """
    return from_dlpack(to_dlpack(tensor)).numpy()


def contiguous_values(tensor: Tensor) -> Tensor:
    """Return the tensor's values in contiguous memory; lazy conjugates and negatives are computed."""
    return tensor.detach().resolve_conj().resolve_neg().contiguous()


def is_packed(tensor: Tensor) -> bool:
    """Return whether the values of a tensor fill one range of memory, in any order."""
    if tensor.layout != torch.strided:
        return False
    return tensor.is_contiguous() or has_no_gaps(tensor.shape, tensor.stride())


@lru_cache(maxsize=1024)
def has_no_gaps(shape: torch.Size, strides: tuple[int, ...]) -> bool:
    """Return whether a tensor with this shape and these strides fills one range of memory."""
    return torch.empty_like(torch.empty_strided(shape, strides, device="meta")).stride() == strides


def norms(tensors: Sequence[Tensor]) -> list[float]:
    """Return the L2 norm of each tensor, summed in at least float32. The host waits once per device and dtype."""
    by_kind = defaultdict(list)
    for index, tensor in enumerate(tensors):
        by_kind[tensor.dtype, tensor.device].append(index)
    found: dict[int, float] = {}
    for (dtype, _), indices in by_kind.items():
        members = [tensors[index] for index in indices]
        values = torch._foreach_norm(members, dtype=torch.promote_types(dtype, torch.float32))
        found.update(zip(indices, torch.stack(values).tolist(), strict=True))
    return [found[index] for index in range(len(tensors))]


def buckets_of(tensors: Iterable[Tensor], kind: Callable[[Tensor], object], length: int) -> list[list[Tensor]]:
    """Group consecutive tensors of one kind into lists of at most this many values. A longer tensor stays alone."""
    buckets: list[list[Tensor]] = []
    for _, alike in groupby(tensors, kind):
        room = -1
        for tensor in alike:
            if tensor.numel() > room:
                buckets.append([])
                room = length
            buckets[-1].append(tensor)
            room -= tensor.numel()
    return buckets
