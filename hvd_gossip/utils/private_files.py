"""Checks that no other user of a machine has supplied a file that can run code, such as a pickle or a kernel."""

from __future__ import annotations

import os
import stat
from pathlib import Path

__all__ = ["check_owner", "is_private"]


def is_private(folder: Path) -> bool:
    """Return whether a folder is this user's and closed to all others."""
    try:
        status = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid() and not status.st_mode & 0o077


def check_owner(path: Path) -> None:
    """Check that a file is this user's. Its folder may not always have been private.

    Raises:
        ValueError: it belongs to another user.
    """
    if {path.lstat().st_uid, path.stat().st_uid} != {os.getuid()}:
        raise ValueError(f"{path} belongs to another user, and could run any code. If you trust it, use a copy of it.")
