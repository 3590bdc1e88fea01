"""The copy that a commit makes of a state, and the files in which it outlives its process.

A snapshot is the length of a pickle, that pickle, and the bytes of its tensors. Under an elastic launcher it is written
straight into a file in the host's memory, so that one copy serves both `restore` and a restart. A commit's file holds
the snapshot, a second pickle with whatever else is needed, and the length of the snapshot.
"""

from __future__ import annotations

import errno
import io
import os
import pickle
import shutil
import struct
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.membership.commits import Commit, list_commits
from hvd_gossip.torch.collective_ops.objects import Arrival, dump
from hvd_gossip.utils import accelerator

__all__ = ["Snapshots", "copy_to_folder", "load_object"]

FORMAT = 1
"""Commits may be kept in a folder, so a new format needs a migration, and a stored example in the tests."""
LENGTH = struct.Struct("<Q")
ALIGNMENT = 64


class Writer(pickle.Pickler):
    """Pickles an object without the values of its tensors, and lays these out one after the other."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=4)
        self.tensors: list[tuple[int, Tensor]] = []
        self.size = 0
        self._offsets: dict[tuple[Any, ...], int] = {}

    def persistent_id(self, value: Any) -> Any:
        if type(value) is not Tensor or value.layout != torch.strided or value.is_quantized or value.is_meta:
            return None
        # Tied weights have two names.
        key = (value.device, value.data_ptr(), value.dtype, value.shape, value.stride())
        if key not in self._offsets:
            self._offsets[key] = self.size
            self.tensors.append((self.size, value))
            self.size += aligned(value.nbytes)
        return self._offsets[key], str(value.dtype).removeprefix("torch."), tuple(value.shape)


class Reader(Arrival):
    """Loads a snapshot, with copies of its tensors in main memory."""

    def __init__(self, memory: Tensor) -> None:
        (length,) = LENGTH.unpack(memory[: LENGTH.size].numpy().tobytes())
        super().__init__(memory[LENGTH.size :][:length].numpy(), accelerator.current_device)
        self._values = memory[aligned(LENGTH.size + length) :]

    def persistent_load(self, place: Any) -> Tensor:
        offset, dtype, shape = place
        return view(self._values, offset, getattr(torch, dtype), torch.Size(shape)).clone()


def aligned(size: int) -> int:
    return size + -size % ALIGNMENT


def view(memory: Tensor, offset: int, dtype: torch.dtype, shape: torch.Size) -> Tensor:
    return memory[offset : offset + shape.numel() * dtype.itemsize].view(dtype).view(shape)


def load_object(data: Any) -> Any:
    """Return a pickled object, whose GPU tensors arrive on this rank's GPU."""
    return Arrival(data, accelerator.current_device).load()


class Slot:
    """Memory for a snapshot, in a file if `path` is given. It is used again, because new pages are slow."""

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self.size = 0
        self._memory = torch.empty(0, dtype=torch.uint8, device="cpu")

    @property
    def memory(self) -> Tensor:
        return self._memory[: self.size]

    def resize(self, size: int) -> None:
        if size > len(self._memory):
            # The pickle may grow a little with each commit.
            capacity = size + (1 << 16)
            with torch.inference_mode(False):
                self._memory = self._allocate(capacity)
        self.size = size

    def _allocate(self, size: int) -> Tensor:
        if self.path is None:
            return torch.empty(size, dtype=torch.uint8, device="cpu")
        descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            # Otherwise a write to a full file system would kill the process.
            os.posix_fallocate(descriptor, 0, size)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise OSError(
                errno.ENOSPC,
                f"/dev/shm has no room for a commit of {size / 1e6:.0f} MB, of which each rank keeps two. Enlarge it, "
                "for example with Docker's --shm-size",
            ) from None
        finally:
            os.close(descriptor)
        return torch.from_file(str(self.path), shared=True, size=size, dtype=torch.uint8, device="cpu")

    def rename(self, name: str) -> None:
        assert self.path
        if self.path.exists():
            self.path.rename(self.path.with_name(name))
        self.path = self.path.with_name(name)

    def append(self, data: bytes) -> None:
        """End the file with some data and the length of the snapshot, behind the memory that is mapped."""
        assert self.path
        with os.fdopen(os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
            file.seek(len(self._memory))
            file.write(data + LENGTH.pack(len(self._memory)))
            file.truncate()


class Snapshots:
    """The last snapshot of a state, and the files of its last two commits."""

    def __init__(self) -> None:
        self._current = Slot(None)
        self._spare = self._current
        self._committed: Slot | None = None
        self._spare_name = ""

    def keep_in(self, folder: Path, name: str) -> None:
        """Write further snapshots into files. `name` tells them from those of other ranks and states."""
        self._spare_name = f"partial-{name}"
        self._spare = Slot(folder / self._spare_name)

    @torch.no_grad()
    def write(self, value: Any) -> None:
        """Take a snapshot of an object."""
        file = io.BytesIO()
        writer = Writer(file)
        writer.dump(value)
        header = bytearray(LENGTH.pack(file.tell()) + file.getvalue())
        start = aligned(len(header))
        slot = self._begin()
        slot.resize(start + writer.size)
        slot.memory[: len(header)] = torch.frombuffer(header, dtype=torch.uint8)
        for offset, tensor in writer.tensors:
            view(slot.memory, start + offset, tensor.dtype, tensor.shape).copy_(tensor)
        self._current = slot

    def _begin(self) -> Slot:
        if self._spare.path:
            self._spare.rename(self._spare_name)
        return self._spare

    def read(self) -> Any:
        """Return a copy of the object in the last snapshot."""
        return Reader(self._current.memory).load()

    def publish(self, commit: Commit, rest: Any) -> Path:
        """Make the last snapshot and another object a commit, and return its file."""
        slot = self._begin()
        if self._current is not slot:
            # A subclass has saved the state without a snapshot.
            slot.resize(self._current.size)
            slot.memory.copy_(self._current.memory)
        slot.append(dump({"format": FORMAT, "rest": rest}))
        slot.rename(commit.name)
        assert slot.path
        self._spare = self._committed or Slot(slot.path.with_name(self._spare_name))
        self._current = self._committed = slot
        return slot.path

    def load(self, data: Tensor) -> Any:
        """Take the snapshot in the bytes of a commit as the last one, and return the other object.

        Raises:
            ValueError: they are damaged, or have a newer format.
        """
        try:
            (length,) = LENGTH.unpack(data[-LENGTH.size :].numpy().tobytes())
            entries = load_object(data[length : -LENGTH.size].numpy())
            version = entries["format"]
        except (struct.error, pickle.UnpicklingError, EOFError, KeyError, TypeError, IndexError) as error:
            raise ValueError(f"The commit is damaged ({error!r}). Remove it to start from the beginning.") from error
        if version > FORMAT:
            raise ValueError(f"The commit has format {version} from a newer release. Upgrade hvd_gossip.")
        self._current = Slot(None)
        self._current.resize(length)
        self._current.memory.copy_(data[:length])
        return entries["rest"]


def copy_to_folder(path: Path, commit: Commit, folder: Path) -> None:
    """Keep a commit in a folder, in place of the earlier ones of its state."""
    partial = folder / f"partial-{commit.state}"
    partial.touch(mode=0o600)
    with path.open("rb") as source, partial.open("wb") as file:
        shutil.copyfileobj(source, file, 1 << 24)
        file.flush()
        os.fsync(file.fileno())
    partial.rename(folder / commit.name)
    for old in list_commits(folder):
        if old.state == commit.state and old != commit:
            (folder / old.name).unlink(missing_ok=True)
