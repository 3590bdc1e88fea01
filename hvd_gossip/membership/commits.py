"""The files of commits: their names, and which commit a job continues from.

Each rank writes its own file under a temporary name, so a file with the name of a commit is complete. Ranks begin a
commit only once all of them have completed the one before, and keep that one until they begin the next.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

__all__ = ["Commit", "choose", "is_private", "list_commits", "newest_of_each_state", "rating"]

NAME = re.compile(r"commit-(\d+)-(\d+)-(\d+)-(\d+)")


class Commit(NamedTuple):
    """The file of one rank in a commit.

    Attributes:
        state: the number of the state, for scripts that train with several.
        attempt: the start of the job that wrote it.
        number: of the commit within that attempt.
        rank: the process that wrote it, as it was numbered when the attempt began.
    """

    state: int
    attempt: int
    number: int
    rank: int

    @property
    def name(self) -> str:
        """The name of the file."""
        return "-".join(["commit", *map(str, self)])


def list_commits(folder: Path) -> list[Commit]:
    """Return the complete files in a folder, with the oldest of each state first."""
    matches = [NAME.fullmatch(path.name) for path in folder.glob("commit-*")]
    return sorted(Commit(*map(int, match.groups())) for match in matches if match)


def choose(files: Collection[Commit]) -> list[Commit]:
    """Return the files of the newest commit of one state that was not cut off.

    Example:
        >>> choose([Commit(0, 1, 7, 0), Commit(0, 1, 8, 0), Commit(0, 1, 7, 1)])
        [Commit(state=0, attempt=1, number=7, rank=0), Commit(state=0, attempt=1, number=7, rank=1)]
    """
    if not files:
        return []
    newest = max(files)
    last = sorted({file for file in files if file[:3] == newest[:3]})
    before = sorted({file for file in files if file[:3] == (newest.state, newest.attempt, newest.number - 1)})
    is_cut_off = {file.rank for file in before} - {file.rank for file in last}
    return before if is_cut_off else last


def newest_of_each_state(files: Collection[Commit]) -> list[Commit]:
    """Return one file of each state, from which a job can continue."""
    states = sorted({file.state for file in files})
    return [choose([file for file in files if file.state == state])[0] for state in states]


def rating(files: Iterable[Commit]) -> int:
    """Return a number that is larger for files of more states or of later attempts, and 0 for none."""
    return sum({file.state: file.attempt for file in sorted(files)}.values())


def is_private(folder: Path) -> bool:
    """Return whether a folder is this user's and closed to all others. Commits are pickles, which can run code."""
    try:
        status = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid() and not status.st_mode & 0o077
