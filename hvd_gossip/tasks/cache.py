"""Arrays that are computed once from the files of a data folder, and kept in the user's cache directory."""

from __future__ import annotations

import contextlib
import os
import time
import warnings
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np
from filelock import FileLock

from hvd_gossip.utils.files import digest, replace

__all__ = ["Arrays", "cache_folder", "cached", "file_stamps"]

Arrays = dict[str, np.ndarray]
KEEP_SECONDS = 24 * 3600
"""How long other entries for a path are kept. Nodes may have their own copies of the data under the same path."""


def cache_folder() -> Path:
    """Return the folder of the cache, as the XDG Base Directory Specification places it."""
    base = Path(os.environ.get("XDG_CACHE_HOME", ""))
    return (base if base.is_absolute() else Path.home() / ".cache") / "hvd_gossip" / "features"


def file_stamps(folder: Path, paths: Iterable[Path]) -> list[tuple[str, int, int, int]]:
    """Return values that change whenever one of the files in a folder is renamed, changed or replaced.

    Raises:
        ValueError: a file cannot be reached, as behind a broken link.
    """
    stamps = []
    for path in paths:
        try:
            status = (folder / path).stat()
        except OSError as error:
            raise ValueError(f"{folder / path} cannot be read: {error.strerror}") from error
        # Copying and unpacking can preserve the modification time, but not the time of the last status change.
        stamps.append((str(path), status.st_size, status.st_mtime_ns, status.st_ctime_ns))
    return stamps


def cached(folder: Path, key: object, compute: Callable[[], Arrays]) -> Arrays:
    """Return arrays from the cache, or compute and store them if they are missing or damaged.

    If several processes ask at the same time, one computes the arrays while the others wait.

    Args:
        folder: the data folder that the arrays come from.
        key: a value whose `repr` changes whenever the arrays would.
        compute: a function that returns the arrays by name.

    Warns:
        UserWarning: the cache cannot be written, so the arrays will be computed again next time.
    """
    prefix = digest(os.fsencode(folder.resolve()))
    with contextlib.ExitStack() as stack:
        try:
            path = cache_folder() / f"{prefix}-{digest(ascii(key).encode())}.npz"
            if (arrays := read_entry(path)) is not None:
                return arrays
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            # The system releases this lock if its owner dies, so that the next process takes over.
            stack.enter_context(FileLock(path.with_name(f"{prefix}.lock")))
        except (OSError, RuntimeError) as error:  # RuntimeError: no home directory, or a file system without locks
            warn_uncached(error)
            path = None
        if path is None:
            return compute()
        if (arrays := read_entry(path)) is None:
            arrays = compute()
            write_entry(path, arrays, prefix)
        return arrays


def read_entry(path: Path) -> Arrays | None:
    """Return the arrays in a file, or None if it is missing or damaged. The ZIP format has a checksum for each."""
    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as entry:
            # The list of names reveals damage to the directory of the archive, which has no checksum.
            return {name: entry[name] for name in entry["names"].tolist()}
    except Exception:  # zipfile and NumPy raise many kinds of errors, depending on where the damage is
        return None


def write_entry(path: Path, arrays: Arrays, prefix: str) -> None:
    """Write arrays atomically, and remove outdated entries for the same data folder."""
    entry: dict[str, Any] = {"names": np.array(list(arrays)), **arrays}
    try:
        for other in path.parent.glob(f"{prefix}-*.npz"):
            if other.stat().st_mtime < time.time() - KEEP_SECONDS:
                other.unlink()
        with replace(path) as file:
            np.savez(file, **entry)
    except OSError as error:
        warn_uncached(error)


def warn_uncached(error: Exception) -> None:
    """Warn that the cache cannot be used."""
    warnings.warn(
        f"The cache cannot be written ({error}), so every process computes the features itself. Set XDG_CACHE_HOME to "
        "a writable folder.",
        stacklevel=2,
    )
