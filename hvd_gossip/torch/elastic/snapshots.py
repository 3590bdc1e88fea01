"""The copy that a commit makes of a state, and the files in which it outlives its process.

A snapshot is the length of a pickle, that pickle, and the bytes of its tensors. Under an elastic launcher it is written
straight into a file in the host's memory, so that one copy serves both `restore` and a restart. A commit's file holds
the snapshot, a second pickle with whatever else is needed, its own length, `MAGIC`, and the length of the snapshot.

Where ranks share a host, large tensors lie beside that file; see `shared_tensors`. A commit that leaves its host is one
file, which begins with these tensors. Format 1 has none of them, and ends with only the length of the snapshot.
"""

from __future__ import annotations

import errno
import io
import os
import pickle
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.membership.commits import Commit, links_of, list_commits, parts_of, remove, write_whole
from hvd_gossip.torch.collective_ops.objects import Arrival, dump, load_object
from hvd_gossip.torch.elastic import shared_tensors
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.private_files import check_owner

__all__ = ["Snapshots", "copy_to_folder", "read_commit"]

FORMAT = 2
"""Commits may be kept in a folder, so a new format needs a migration, and a stored example in the tests."""
LENGTH = struct.Struct("<Q")
FOOTER = struct.Struct("<Q8sQ")
MAGIC = b"\0commit\0"
ALIGNMENT = 64


class Writer(pickle.Pickler):
    """Pickles an object without the values of its tensors, and lays these out one after the other."""

    def __init__(self, file: io.BytesIO, shares: bool) -> None:
        super().__init__(file, protocol=4)
        self.tensors: list[tuple[int, Tensor]] = []
        self.size = 0
        self.shared: list[Tensor] = []
        self._shares = shares
        self._offsets: dict[tuple[Any, ...], int] = {}

    def persistent_id(self, value: Any) -> Any:
        if type(value) is not Tensor or value.layout != torch.strided or value.is_quantized or value.is_meta:
            return None
        # Tied weights have two names.
        key = (value.device, value.data_ptr(), value.dtype, value.shape, value.stride())
        if key not in self._offsets and self._shares and shared_tensors.is_worth_sharing(value):
            # A negative offset stands for the index of a shared tensor.
            self._offsets[key] = ~len(self.shared)
            self.shared.append(value)
        elif key not in self._offsets:
            self._offsets[key] = self.size
            self.tensors.append((self.size, value))
            self.size += aligned(value.nbytes)
        return self._offsets[key], str(value.dtype).removeprefix("torch."), tuple(value.shape)


class Reader(Arrival):
    """Loads a snapshot, with copies of its tensors in main memory."""

    def __init__(self, memory: Tensor, shared: Sequence[Tensor]) -> None:
        self._shared = shared
        (length,) = LENGTH.unpack(memory[: LENGTH.size].numpy().tobytes())
        super().__init__(memory[LENGTH.size :][:length].numpy(), accelerator.current_device)
        self._values = memory[aligned(LENGTH.size + length) :]

    def persistent_load(self, place: Any) -> Tensor:
        offset, dtype, shape = place
        if offset < 0:
            return self._shared[~offset].clone().view(getattr(torch, dtype)).view(shape)
        return view(self._values, offset, getattr(torch, dtype), torch.Size(shape)).clone()


def aligned(size: int) -> int:
    return size + -size % ALIGNMENT


def view(memory: Tensor, offset: int, dtype: torch.dtype, shape: torch.Size) -> Tensor:
    return memory[offset : offset + shape.numel() * dtype.itemsize].view(dtype).view(shape)


def read_commit(path: Path) -> list[Tensor]:
    """Return the arguments of `Snapshots.load` for the file of a commit."""
    check_owner(path)
    return list(map(shared_tensors.map_file, parts_of(path)))


@contextmanager
def explaining_full_memory() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        raise OSError(
            errno.ENOSPC,
            "/dev/shm has no room for a commit. A host needs about three copies of the state, or two for each rank "
            "if replicas differ. Enlarge it, for example with Docker's --shm-size",
        ) from None


class Slot:
    """Memory for a snapshot, in a file if `path` is given. It is used again, because new pages are slow."""

    def __init__(self, path: Path | None, memory: Tensor | None = None) -> None:
        self.path = path
        self.shared: Sequence[Tensor] = ()
        self._memory = torch.empty(0, dtype=torch.uint8, device="cpu") if memory is None else memory
        self.size = len(self._memory)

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
        finally:
            os.close(descriptor)
        return torch.from_file(str(self.path), shared=True, size=size, dtype=torch.uint8, device="cpu")

    def rename(self, name: str) -> None:
        assert self.path
        path = self.path.with_name(name)
        moves = [(self.path, path), (links_of(self.path), links_of(path))]
        # A file has the name of a commit only while its tensors do.
        for old, new in moves if name.startswith("partial") else reversed(moves):
            if old.exists():
                old.rename(new)
        self.path = path

    def share(self, tensors: Sequence[Tensor]) -> None:
        if self.path and (tensors or self.shared):
            # The old files are freed only once they are not mapped.
            self.shared = ()
            self.shared = shared_tensors.store(tensors, links_of(self.path))

    def append(self, data: bytes) -> None:
        """End the file with some data and the footer, behind the memory that is mapped."""
        assert self.path
        with os.fdopen(os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
            file.seek(len(self._memory))
            file.write(data + FOOTER.pack(len(self._memory) + len(data) + FOOTER.size, MAGIC, len(self._memory)))
            file.truncate()


class Snapshots:
    """The last snapshot of a state, and the files of its last two commits."""

    def __init__(self) -> None:
        self._current = Slot(None)
        self._spare = self._current
        self._committed: Slot | None = None
        self._spare_name = ""
        self._shares = False

    def keep_in(self, folder: Path, name: str, shares: bool = False) -> None:
        """Write further snapshots into files. `name` tells them from those of other ranks and states."""
        self._spare_name = f"partial-{name}"
        self._spare = Slot(folder / self._spare_name)
        self._shares = shares

    def keep_in_process(self) -> None:
        """Leave these files as they are."""
        self._spare = Slot(None)
        self._committed = None
        self._shares = False

    @property
    def is_from_call(self) -> bool:
        """Whether the last snapshot was taken in a file, rather than after `keep_in_process`."""
        return self._current.path is not None

    def remove_spare(self) -> None:
        """Remove all files but those of the last commit, which all ranks must have completed."""
        if self._spare.path:
            remove([self._spare.path])
            self._spare = Slot(self._spare.path)

    @explaining_full_memory()
    @torch.no_grad()
    def write(self, value: Any) -> None:
        """Take a snapshot of an object."""
        file = io.BytesIO()
        writer = Writer(file, self._shares)
        writer.dump(value)
        header = bytearray(LENGTH.pack(file.tell()) + file.getvalue())
        start = aligned(len(header))
        slot = self._begin()
        slot.share(writer.shared)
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
        return Reader(self._current.memory, self._current.shared).load()

    @explaining_full_memory()
    def publish(self, commit: Commit, rest: Any) -> Path:
        """Make the last snapshot and another object a commit, and return its file."""
        slot = self._begin()
        if self._current is not slot:
            # A subclass has saved the state without a snapshot.
            slot.resize(self._current.size)
            slot.memory.copy_(self._current.memory)
            slot.share([part.view(torch.int16) for part in self._current.shared])
        slot.append(dump({"format": FORMAT, "rest": rest, "shared": list(map(len, slot.shared))}))
        slot.rename(commit.name)
        assert slot.path
        self._spare = self._committed or Slot(slot.path.with_name(self._spare_name))
        self._current = self._committed = slot
        return slot.path

    def load(self, *parts: Tensor) -> Any:
        """Take the snapshot in the files of a commit as the last one, and return the other object.

        Raises:
            ValueError: they are damaged, or have a newer format.
        """
        *shared, whole = parts
        try:
            size, magic, length = FOOTER.unpack(whole[-FOOTER.size :].numpy().tobytes())
            data = whole[-size:] if magic == MAGIC else whole
            entries = load_object(data[length : -LENGTH.size].numpy())
            version = entries["format"]
        except (struct.error, pickle.UnpicklingError, EOFError, KeyError, TypeError, IndexError) as error:
            raise ValueError(f"The commit is damaged ({error!r}). Remove it to start from the beginning.") from error
        if version > FORMAT:
            raise ValueError(f"The commit has format {version} from a newer release. Upgrade hvd_gossip.")
        sizes = entries.get("shared", [])
        if sum(map(len, parts)) != sum(sizes) + len(data):
            raise ValueError("The commit is damaged, since tensors are missing. Remove it to start from the beginning.")
        self._current = Slot(None, data[:length])
        self._current.shared = shared or whole.split([*sizes, len(data)])[:-1]
        return entries["rest"]


def copy_to_folder(path: Path, commit: Commit, folder: Path) -> None:
    """Keep a commit in a folder, in place of the earlier ones of its state."""
    partial = folder / f"partial-{commit.state}"
    write_whole(path, partial)
    partial.rename(folder / commit.name)
    for old in list_commits(folder):
        if old.state == commit.state and old != commit:
            (folder / old.name).unlink(missing_ok=True)
