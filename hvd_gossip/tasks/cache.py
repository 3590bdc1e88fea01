"""Arrays that are computed once from the files of a data folder, and kept in the user's cache directory."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import platform
import shutil
import tempfile
import time
import warnings
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from platformdirs import user_cache_path

from hvd_gossip.tasks.mapped_arrays import ArrayFile, ArrayStore
from hvd_gossip.utils.files import digest, write

__all__ = ["Entry", "cache_folder", "cached", "file_stamps"]

INDEX = "index"
KEEP_SECONDS = 24 * 3600
"""How long unused entries for a path are kept. Nodes may have their own copies of the data under the same path."""

Compute = Callable[[ArrayStore], dict[str, Any]]


class Entry(NamedTuple):
    """The result of a computation.

    Attributes:
        arrays: the arrays that it created, by name.
        values: the small values that it returned.
    """

    arrays: dict[str, ArrayFile]
    values: dict[str, Any]


def cache_folder() -> Path:
    """Return the folder of the cache."""
    return user_cache_path("hvd_gossip").expanduser() / "features"


def file_stamps(folder: Path, paths: Iterable[Path]) -> str:
    """Return a digest that changes whenever one of the files in a folder is renamed, changed or replaced.

    Raises:
        ValueError: a file cannot be reached, as behind a broken link.
    """
    stamps = hashlib.sha256()
    for path in paths:
        try:
            status = (folder / path).stat()
        except OSError as error:
            raise ValueError(f"{folder / path} cannot be read: {error.strerror}") from error
        # Copying and unpacking can preserve the modification time, but not the time of the last status change.
        stamps.update(ascii((str(path), status.st_size, status.st_mtime_ns, status.st_ctime_ns)).encode())
    return stamps.hexdigest()


def cached(folder: Path, key: object, compute: Compute, options: Iterable[str] = ()) -> Entry:
    """Return arrays from the cache, or compute and store them if they are missing or damaged.

    If several processes ask at the same time, one computes the arrays while the others wait.

    Args:
        folder: the data folder that the arrays come from.
        key: a value whose `repr` changes whenever the arrays would.
        compute: a function that creates the arrays in a store, and returns other values that JSON can hold.
        options: the options that the folder is read with. Entries for other options are never removed as outdated.

    Raises:
        ValueError: neither the cache nor the temporary folder can be written.

    Warns:
        UserWarning: the cache cannot be written, so the arrays will be computed again next time.
    """
    prefix = digest(os.fsencode("\0".join([str(folder.resolve()), *options])))
    try:
        root = cache_folder()
    except RuntimeError as error:  # There is no home directory.
        return compute_uncached(compute, str(error))
    path = root / f"{prefix}-{digest(ascii(key).encode())}"
    if entry := read_entry(path):
        return entry
    # On some parallel file systems, a lock only holds within a node, so other nodes may be computing too.
    unfinished = f"{prefix}-unfinished-{digest(platform.node().encode())}-"
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        with lock(root / f"{prefix}.lock") as is_locked:
            if entry := read_entry(path):
                return entry
            remove_outdated(root, prefix, unfinished if is_locked else None)
            return write_entry(path, unfinished, compute)
    except OSError as error:
        problem = str(error)
    return compute_uncached(compute, problem)


@contextlib.contextmanager
def lock(path: Path) -> Iterator[bool]:
    """Wait for a lock, and yield whether the file system has locks. The system releases it if its owner dies."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666), "w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            is_locked = True
        except OSError:
            is_locked = False
        yield is_locked


def read_entry(path: Path) -> Entry | None:
    """Open an entry, or return None if it is missing or damaged.

    Checksums of the arrays would make every rank read all of them, so their sizes and dates are compared instead.
    """
    try:
        checksum, _, text = (path / INDEX).read_bytes().partition(b"\n")
        if checksum != digest(text).encode():
            return None
        index = json.loads(text)
        arrays = {}
        for name, (dtype, shape, stamp) in index["arrays"].items():
            arrays[name] = ArrayFile(os.open(path / name, os.O_RDONLY), dtype, tuple(shape))
            if size_and_date(arrays[name]) != stamp:
                return None
    except OSError:
        return None
    with contextlib.suppress(OSError):
        # The date of the folder tells when the entry was last used.
        os.utime(path)
    return Entry(arrays, index["values"])


def size_and_date(array: ArrayFile) -> list[int]:
    """Return the size and the modification time of an array's file."""
    status = os.fstat(array.descriptor)
    return [status.st_size, int(status.st_mtime)]


def write_entry(path: Path, unfinished: str, compute: Compute) -> Entry:
    """Compute an entry in a folder of its own, which gets its final name once everything is on the disk."""
    folder = Path(tempfile.mkdtemp(prefix=unfinished, dir=path.parent))
    try:
        store = ArrayStore(folder)
        values = compute(store)
        # With a date in the past, any later write changes it, however coarse the clock is.
        date = int(time.time()) - 60
        for array in store.arrays.values():
            os.fsync(array.descriptor)
            os.utime(array.descriptor, (date, date))
        arrays = {name: [array.dtype, array.shape, size_and_date(array)] for name, array in store.arrays.items()}
        text = json.dumps({"arrays": arrays, "values": values}).encode()
        write(folder / INDEX, digest(text).encode() + b"\n" + text)
        if entry := read_entry(path):
            return entry
        shutil.rmtree(path, ignore_errors=True)
        # Without a lock, another process may have been faster. The open files stay usable either way.
        with contextlib.suppress(OSError):
            folder.rename(path)
        return Entry(store.arrays, values)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def remove_outdated(root: Path, prefix: str, unfinished: str | None) -> None:
    """Remove the data folder's entries that were not used recently, and those that a killed process left unfinished."""
    for other in root.glob(f"{prefix}-*"):
        is_abandoned = unfinished is not None and other.name.startswith(unfinished)
        with contextlib.suppress(OSError):
            if is_abandoned or other.stat().st_mtime < time.time() - KEEP_SECONDS:
                remove = shutil.rmtree if other.is_dir() else os.unlink
                remove(other)


def compute_uncached(compute: Compute, problem: str) -> Entry:
    """Compute arrays in temporary files, because the cache has a problem."""
    advice = "Set XDG_CACHE_HOME to a writable folder with enough space."
    store = ArrayStore()
    try:
        values = compute(store)
    except OSError as error:
        raise ValueError(
            f"The features cannot be written to the cache ({problem}) or to a temporary file ({error}). {advice}"
        ) from error
    warnings.warn(
        f"The cache cannot be written ({problem}), so each process computes features into temporary files. {advice}",
        stacklevel=2,
    )
    return Entry(store.arrays, values)
