"""Arrays in files: they are written piece by piece and read through memory maps, so they need not fit in memory."""

from __future__ import annotations

import errno
import math
import mmap
import os
import shutil
import tempfile
import warnings
import weakref
from collections.abc import Callable
from multiprocessing import reduction
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

__all__ = ["ArrayFile", "ArrayStore"]


class ArrayFile:
    """An array in an open file, which remains usable if the file is deleted.

    Writes are system calls: through a memory map, a full disk would kill the process instead of raising an error.

    Args:
        descriptor: the open file, which this object closes when it is no longer used.
        dtype: the NumPy name of the element type.
        shape: the shape of the rows that are in the file so far.
    """

    def __init__(self, descriptor: int, dtype: str, shape: tuple[int, ...]) -> None:
        self.descriptor = descriptor
        self.dtype = dtype
        self.shape = shape
        self._row_bytes = np.dtype(dtype).itemsize * math.prod(shape[1:])
        weakref.finalize(self, os.close, descriptor)

    def __len__(self) -> int:
        return self.shape[0]

    def append(self, rows: np.ndarray) -> None:
        """Add rows at the end."""
        self.write(len(self), rows)
        self.shape = (len(self) + len(rows), *self.shape[1:])

    def write(self, start: int, rows: np.ndarray) -> None:
        """Overwrite the rows from an index on."""
        data = np.ascontiguousarray(rows, self.dtype).reshape(-1).view(np.uint8)
        done = 0
        while done < len(data):
            done += os.pwrite(self.descriptor, data[done:].data, start * self._row_bytes + done)

    def read(self, start: int, count: int) -> np.ndarray:
        """Return a copy of some rows."""
        data = os.pread(self.descriptor, count * self._row_bytes, start * self._row_bytes)
        return np.frombuffer(data, self.dtype).reshape(count, *self.shape[1:]).copy()

    def tensor(self) -> Tensor:
        """Return the whole array as a tensor whose pages are read on demand. Changing it does not change the file."""
        size = len(self) * self._row_bytes
        try:
            pages = mmap.mmap(self.descriptor, size, access=mmap.ACCESS_COPY)
        except OSError:
            # Linux refuses a copy-on-write map that is larger than the memory.
            pages = mmap.mmap(self.descriptor, size, access=mmap.ACCESS_READ)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "The given NumPy array is not writable")
            return torch.from_numpy(np.frombuffer(pages, self.dtype).reshape(self.shape))


def share_file(array: ArrayFile) -> tuple[Callable[..., ArrayFile], tuple[Any, ...]]:
    """Send an array to another process as its open file."""
    return receive_file, (reduction.DupFd(array.descriptor), array.dtype, array.shape)


def receive_file(shared: Any, dtype: str, shape: tuple[int, ...]) -> ArrayFile:
    """Rebuild the array that `share_file` has sent."""
    return ArrayFile(shared.detach(), dtype, shape)


reduction.ForkingPickler.register(ArrayFile, share_file)


class ArrayStore:
    """The place where a computation creates its arrays.

    Args:
        folder: an empty folder, or None for temporary files that disappear with the process.

    Attributes:
        arrays: the arrays that are kept, by name.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self.arrays: dict[str, ArrayFile] = {}

    def create(self, name: str, dtype: str, row_shape: tuple[int, ...] = ()) -> ArrayFile:
        """Return a new array without rows, which is kept under a name."""
        if self._folder is None:
            self.arrays[name] = self.scratch(dtype, row_shape)
        else:
            descriptor = os.open(self._folder / name, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
            self.arrays[name] = ArrayFile(descriptor, dtype, (0, *row_shape))
        return self.arrays[name]

    def scratch(self, dtype: str, row_shape: tuple[int, ...] = ()) -> ArrayFile:
        """Return a new array without rows in a temporary file."""
        with tempfile.TemporaryFile(dir=self._folder) as file:
            return ArrayFile(os.dup(file.fileno()), dtype, (0, *row_shape))

    def check_space(self, size: int) -> None:
        """Raise `OSError` if the disk has no room for so many bytes, before time is spent on computing them."""
        usage = shutil.disk_usage(self._folder or tempfile.gettempdir())
        # Some network file systems report no size at all.
        if usage.total and usage.free < size:
            raise OSError(errno.ENOSPC, f"{size / 1e6:,.0f} MB are needed, but only {usage.free / 1e6:,.0f} are free")
