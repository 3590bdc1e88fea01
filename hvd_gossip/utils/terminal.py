"""Output for people: whether one watches, also behind launchers and containers, and text that can be shown."""

from __future__ import annotations

import contextlib
import os
import shlex
import sys
import unicodedata
from collections.abc import Container
from pathlib import Path

__all__ = ["duration", "is_terminal", "printable", "shell_path"]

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
    import psutil

    with contextlib.suppress(OSError, psutil.Error):
        # Shells and containers hand their output on, so the launcher is the nearest ancestor with another one.
        own = Path("/proc/self/fd/1").readlink()
        for parent in psutil.Process().parents():
            if (output := Path(f"/proc/{parent.pid}/fd/1").readlink()) != own:
                return str(output).startswith(TERMINALS)
    return False


def printable(text: str, missing: Container[str] = ()) -> str:
    r"""Escape control characters but the end of a line, bytes of a file's name that are no UTF-8, and missing letters.

    Example:
        >>> print(printable("größe\x1b[0m"))
        größe\x1b[0m
    """
    return "".join(
        ascii(letter)[1:-1]
        if letter != "\n" and (letter in missing or unicodedata.category(letter) in ("Cc", "Cs"))
        else letter
        for letter in text
    )


def shell_path(path: str | Path) -> str:
    r"""Return a path as one word of a command that we print, which neither a shell nor a terminal interprets.

    Example:
        >>> print(shell_path("-a"), shell_path("my run;x"), shell_path("a\tb"))
        ./-a 'my run;x' $'a\tb'
    """
    text = str(path)
    if text.startswith("-"):
        text = f"./{text}"
    if printable(text) == text and "\n" not in text:
        return shlex.quote(text)
    # Bash and zsh read the escapes of Python's bytes within $'…'.
    escaped = os.fsencode(text).decode("latin-1").encode("unicode_escape").decode()
    return "$'" + escaped.replace("'", r"\'") + "'"


def duration(seconds: float) -> str:
    """Return a duration in the unit that suits it.

    Example:
        >>> duration(7.2), duration(130), duration(7260)
        ('7 s', '2 min', '2.0 h')
    """
    if seconds < 100:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"
