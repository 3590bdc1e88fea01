"""Shared memory in which a worker hands one batch after the other to its rank.

PyTorch creates new shared memory for each tensor. Receiving its file, mapping its pages and freeing them would cost the
training process more than everything else that it does for a batch.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

__all__ = ["BatchBuffers"]

HEADER_BYTES = 64
"""The first byte of a buffer is 1 while it holds a tensor. The rest of the header keeps the values aligned."""
MIN_SHARED_BYTES = 16 << 10
MAX_BUFFER_BYTES = 64 << 20
"""Larger tensors, such as the test batches of ImageNet, should not occupy shared memory for the whole run."""
MAX_BUFFERS = 8
"""Of a worker. Each keeps a file open, so further tensors go through the loader's pipe, as small ones do."""

_receivers: weakref.WeakValueDictionary[int, BatchBuffers] = weakref.WeakValueDictionary()


class Parcel:
    """An object that turns into the result of a call when it is unpickled."""

    def __init__(self, function: Callable[..., Tensor], *arguments: Any) -> None:
        self._call = (function, arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


class BatchBuffers:
    """The `collate_fn` of a loader with workers. Its copies in the workers send, and the original receives.

    A buffer is used again once the training process has dropped the tensor in it, and all views of that tensor.
    """

    def __init__(self) -> None:
        self._key = id(self)
        self._own: list[Tensor] = []
        self.received: dict[tuple[int, int], Tensor] = {}
        _receivers[self._key] = self

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"received": {}}

    def __call__(self, batch: Any) -> Any:
        """Return what a worker sends instead of a batch."""
        return tuple(map(self._pack, batch)) if isinstance(batch, tuple) else batch

    def _pack(self, tensor: Any) -> Any:
        is_plain = type(tensor) is Tensor and tensor.is_cpu and tensor.layout == torch.strided
        if not is_plain or tensor.requires_grad or tensor.is_nested or not 0 < tensor.nbytes <= MAX_BUFFER_BYTES:
            return tensor
        layout = (tensor.dtype, tensor.shape, torch.empty_like(tensor, device="meta").stride())
        index = next((index for index, buffer in enumerate(self._own) if not buffer.numpy()[0]), len(self._own))
        if tensor.nbytes < MIN_SHARED_BYTES or index == MAX_BUFFERS:
            values = np.empty(tensor.nbytes, np.uint8)
            view(values, *layout).copy_(tensor)
            return Parcel(aligned_copy, values, *layout)
        size = HEADER_BYTES + tensor.nbytes
        is_new = index == len(self._own) or len(self._own[index]) < size
        if is_new:
            self._own[index : index + 1] = [torch.empty(size, dtype=torch.uint8).share_memory_()]
        buffer = self._own[index]
        buffer.numpy()[0] = 1
        view(buffer.numpy()[HEADER_BYTES:size], *layout).copy_(tensor)
        return Parcel(receive, self._key, (os.getpid(), index), buffer if is_new else None, size, layout)


def view(values: np.ndarray, dtype: torch.dtype, shape: torch.Size, strides: tuple[int, ...]) -> Tensor:
    """Return bytes as a tensor, whose storage keeps the array alive."""
    return torch.from_numpy(values).view(dtype).as_strided(shape, strides)


def aligned_copy(values: np.ndarray, *layout: Any) -> Tensor:
    """Return a tensor that is aligned as it would be without workers, since kernels may round differently otherwise."""
    return view(values, *layout).clone()


def receive(key: int, name: tuple[int, int], new: Tensor | None, size: int, layout: tuple[Any, ...]) -> Tensor:
    """Return the tensor in a worker's buffer, which comes with the first tensor that it holds."""
    buffers = _receivers[key].received
    if new is not None:
        buffers[name] = new
    memory = buffers[name].numpy()
    values = memory[HEADER_BYTES:size]
    weakref.finalize(values, memory[:1].fill, 0).atexit = False
    return view(values, *layout)
