"""Files that are either whole or not there, and their fingerprints."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterator
from io import BufferedWriter, FileIO
from pathlib import Path
from typing import Any

__all__ = ["HashedFile", "append", "digest", "replace", "write"]

DIGEST_SIZE = 16
"""Bytes of a fingerprint."""


def digest(data: bytes) -> str:
    """Return the fingerprint of a file's content."""
    return hashlib.blake2b(data, digest_size=DIGEST_SIZE).hexdigest()


class HashedFile(BufferedWriter):
    """A file for writing that takes the fingerprint of its content on the way.

    Args:
        path: the new file.

    Attributes:
        error: why a write has failed, or None.

    Raises:
        FileExistsError: the file exists, or a link of this name.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(FileIO(path, "x"))
        self._hash = hashlib.blake2b(digest_size=DIGEST_SIZE)
        self.error: OSError | None = None

    def write(self, data: Any) -> int:
        """Write data, and return its length."""
        self._hash.update(data)
        try:
            return super().write(data)
        except OSError as error:
            self.error = error
            raise

    def digest(self) -> str:
        """Return the fingerprint, as `digest` of the whole content would."""
        return self._hash.hexdigest()


@contextlib.contextmanager
def replace(path: Path) -> Iterator[HashedFile]:
    """Open a new file that takes the place of `path` once it is whole and on the disk.

    Raises:
        OSError: it cannot be written; names the file.
    """
    temporary = path.with_name(f".{path.name}.tmp")
    # Somebody else may have put a link there, which must not be followed.
    temporary.unlink(missing_ok=True)
    try:
        with HashedFile(temporary) as file:
            try:
                yield file
            finally:
                # torch.save hides a full disk behind an error about positions in its archive.
                if file.error:
                    raise file.error
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException as error:
        # On a full disk half a file would take the space of the next attempt.
        with contextlib.suppress(OSError):
            temporary.unlink()
        if isinstance(error, OSError):
            raise OSError(error.errno, error.strerror, str(path)) from error
        raise


def write(path: Path, data: bytes) -> None:
    """Write a file so that it is either whole or not there."""
    with replace(path) as file:
        file.write(data)


def append(path: Path, data: bytes, sync: bool = False) -> None:
    """Add to the end of a file, and with `sync` wait until it is on the disk. An error names the file."""
    try:
        with path.open("ab") as file:
            file.write(data)
            file.flush()
            if sync:
                os.fsync(file.fileno())
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error
