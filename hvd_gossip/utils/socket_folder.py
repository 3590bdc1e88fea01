"""A temporary folder whose path is short enough for the sockets of `multiprocessing`."""

from __future__ import annotations

import os
import tempfile
from multiprocessing import util

__all__ = ["choose_socket_folder"]

MAX_LENGTH = 70
"""A socket's path has at most 107 bytes, of which `multiprocessing` needs 32 for its own folder and file."""
SHORT_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm")


def choose_socket_folder() -> None:
    """Let `multiprocessing` create its folder, which child processes inherit, outside a `TMPDIR` that is too long.

    Raises:
        ValueError: no folder with a short path is writable.
    """
    usual = tempfile.gettempdir()
    if len(os.fsencode(usual)) <= MAX_LENGTH:
        return
    short = next((folder for folder in SHORT_FOLDERS if os.access(folder, os.W_OK | os.X_OK)), None)
    if short is None:
        raise ValueError(
            f"The temporary folder {usual} has too long a path for the sockets of worker processes. Set TMPDIR to a "
            f"folder of at most {MAX_LENGTH} characters."
        )
    tempfile.tempdir = short
    try:
        util.get_temp_dir()
    finally:
        tempfile.tempdir = usual
