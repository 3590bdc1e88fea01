"""Shared memory in which a worker hands one batch after the other to its rank.

PyTorch creates new shared memory for each tensor. Receiving its file, mapping its pages and freeing them would cost the
training process more than everything else that it does for a batch.

PyTorch also pickles a batch in a background thread, where an error is lost and the rank waits forever. A worker
therefore pickles its batch itself, and sends tensors through the pipe if shared memory has no room for them.
"""

from __future__ import annotations

import contextlib
import io
import os
import pickle
import shutil
import warnings
import weakref
from collections.abc import Callable
from multiprocessing.reduction import ForkingPickler
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.tasks.base import SampleError
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.batches import map_tensors

__all__ = ["BatchBuffers", "Delivery", "free_shared_memory"]

SHARED_MEMORY = "/dev/shm"
RESERVED_BYTES = 32 << 20
"""Shared memory that is left to MPI, which takes its pages only when it uses them, and crashes if there are none."""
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

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._call = (function, arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


class Delivery:
    """A batch that a worker has sent. PyTorch would turn its tuples into lists when it pins them."""

    def __init__(self, pickled: bytes, tensors: list[Tensor]) -> None:
        self.batch = BatchUnpickler(pickled, tensors).load()

    def pin_memory(self) -> Delivery:
        """Move the tensors to pinned memory. The `DataLoader` calls this."""
        self.batch = map_tensors(pinned, self.batch)
        return self


class BatchPickler(pickle.Pickler):
    """Pickles a batch without its ordinary tensors, which it collects."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.tensors: dict[int, Tensor] = {}

    def persistent_id(self, value: Any) -> int | None:
        is_plain = type(value) is Tensor and value.is_cpu and value.layout == torch.strided
        if not is_plain or value.requires_grad or value.is_nested or not value.nbytes:
            return None
        self.tensors[id(value)] = value
        return list(self.tensors).index(id(value))


class BatchUnpickler(pickle.Unpickler):
    """Puts the tensors back that a `BatchPickler` has collected."""

    def __init__(self, pickled: bytes, tensors: list[Tensor]) -> None:
        super().__init__(io.BytesIO(pickled))
        self._tensors = tensors

    def persistent_load(self, index: int) -> Tensor:
        return self._tensors[index]


class BatchBuffers:
    """The `collate_fn` of a loader with workers. Its copies in the workers send, and the original receives.

    A buffer is used again once the training process has dropped the tensor in it, and all views of that tensor.
    """

    def __init__(self) -> None:
        self._key = id(self)
        self._own: list[Tensor] = []
        self.received: dict[tuple[int, int] | None, Tensor] = {}
        _receivers[self._key] = self

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"received": {}}

    def __call__(self, batch: Any) -> Any:
        """Return what a worker sends instead of a batch."""
        if isinstance(batch, SampleError):
            return batch
        try:
            pickler = BatchPickler(file := io.BytesIO())
            pickler.dump(batch)
            delivery = Parcel(Delivery, file.getvalue(), list(map(self._pack, pickler.tensors.values())))
            return Parcel(pickle.loads, bytes(ForkingPickler.dumps(delivery)))
        except Exception as error:
            return SampleError(
                f"A data loader worker cannot send its batch ({type(error).__name__}: {error}). A batch must be "
                "picklable, and a worker needs a few open files. Use --data.workers 0 to load without workers."
            )

    def _pack(self, tensor: Tensor) -> Parcel:
        layout = (tensor.dtype, tensor.shape, torch.empty_like(tensor, device="meta").stride())
        size = HEADER_BYTES + tensor.nbytes
        index = next((index for index, buffer in enumerate(self._own) if not buffer.numpy()[0]), len(self._own))
        is_kept = tensor.nbytes <= MAX_BUFFER_BYTES
        is_new = not is_kept or index == len(self._own) or len(self._own[index]) < size
        buffer = None
        if tensor.nbytes >= MIN_SHARED_BYTES and (index < MAX_BUFFERS or not is_kept):
            buffer = shared_buffer(size) if is_new else self._own[index]
        if buffer is None:
            values = np.empty(tensor.nbytes, np.uint8)
            view(values, *layout).copy_(tensor)
            return Parcel(aligned_copy, values, *layout)
        if is_kept:
            self._own[index : index + 1] = [buffer]
        buffer.numpy()[0] = 1
        view(buffer.numpy()[HEADER_BYTES:size], *layout).copy_(tensor)
        return Parcel(
            receive, self._key, (os.getpid(), index) if is_kept else None, buffer if is_new else None, size, layout
        )


def free_shared_memory() -> int:
    """Return the free bytes of shared memory on this node."""
    try:
        return shutil.disk_usage(SHARED_MEMORY).free
    except OSError:
        return 0


def shared_buffer(size: int) -> Tensor | None:
    """Return this many bytes of shared memory, or None with a warning if there is no room."""
    if free_shared_memory() >= size + RESERVED_BYTES:
        # Another worker may have been faster.
        with contextlib.suppress(RuntimeError):
            return torch.empty(size, dtype=torch.uint8).share_memory_()
    warnings.warn(
        f"The shared memory in {SHARED_MEMORY} is too small for the batches of a data loader worker, so they go "
        "through a pipe, which is slower. Enlarge it, for example with docker run --shm-size.",
        stacklevel=1,
    )
    return None


def pinned(value: Any) -> Any:
    """Return a value in pinned memory, if it can be."""
    if not isinstance(value, Tensor):
        return value.pin_memory() if hasattr(value, "pin_memory") else value
    return accelerator.pinned(value) if value.layout == torch.strided and not value.is_nested else value


def view(values: np.ndarray, dtype: torch.dtype, shape: torch.Size, strides: tuple[int, ...]) -> Tensor:
    """Return bytes as a tensor, whose storage keeps the array alive."""
    return torch.from_numpy(values).view(dtype).as_strided(shape, strides)


def aligned_copy(values: np.ndarray, *layout: Any) -> Tensor:
    """Return a tensor that is aligned as it would be without workers, since kernels may round differently otherwise."""
    return view(values, *layout).clone()


def receive(key: int, name: tuple[int, int] | None, new: Tensor | None, size: int, layout: tuple[Any, ...]) -> Tensor:
    """Return the tensor in a worker's buffer, which comes with its first tensor. One without a name is used once."""
    buffers = _receivers[key].received if name else {}
    if new is not None:
        buffers[name] = new
    memory = buffers[name].numpy()
    values = memory[HEADER_BYTES:size]
    weakref.finalize(values, memory[:1].fill, 0).atexit = False
    return view(values, *layout)
