"""Whether a person watches standard output, also behind launchers and containers."""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path

__all__ = ["is_terminal"]

TERMINALS = ("/dev/pts/", "/dev/tty", "/dev/console")


def is_terminal() -> bool:
    """Return whether standard output ends on a terminal that a person watches.

    Open MPI gives its ranks a pseudo-terminal even when the output of `mpirun` itself goes to a file. Where a container
    hides the launcher, the answer is no: lines do no harm on a terminal, but progress bars do in a file.
    """
    if not sys.stdout.isatty():
        return False
    with contextlib.suppress(OSError):
        # This succeeds on the controlling terminal alone, which that of a launcher is not.
        os.tcgetpgrp(sys.stdout.fileno())
        return True
    try:
        return launcher_output().startswith(TERMINALS)
    except OSError:
        return False


def launcher_output() -> str:
    """Return the standard output of the nearest ancestor that has another one; shells and containers hand theirs on.

    Raises:
        OSError: no such process is visible.
    """
    process = Path("/proc/self")
    own = (process / "fd/1").readlink()
    while (output := (process / "fd/1").readlink()) == own:
        # The parent follows the name of the program, which may hold any byte, and its state.
        parent = (process / "stat").read_bytes().rpartition(b")")[2].split()[1]
        process = Path("/proc", parent.decode())
    return str(output)
