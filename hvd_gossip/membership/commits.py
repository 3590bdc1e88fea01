"""The files of commits: their names, and which commit a job continues from.

Each rank writes its own file under a temporary name, so a file with the name of a commit is complete. Ranks begin a
commit only once all of them have completed the one before, and keep that one until they begin the next.

A commit that has moved from memory to disk leaves a symbolic link, so it is listed and read like any other.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import tempfile
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

__all__ = [
    "Commit",
    "choose",
    "forget_unused",
    "links_of",
    "list_commits",
    "move_to_disk",
    "newest_of_each_state",
    "parts_of",
    "rating",
    "remove",
    "remove_earlier",
    "remove_folder",
    "thin_out",
    "write_whole",
]

SHARED = "shared"
LINKS = "tensors-of-"
DISK = "disk"
"""The link to a folder on disk, which is created when it is first needed."""
DISK_PARENT = "/var/tmp"
"""Without TMPDIR. Many systems keep /tmp in memory."""
DISK_PREFIX = "hvd_gossip-calls-"
MIN_FREE_BYTES = 1 << 30
NAME = re.compile(r"commit-(\d+)-(\d+)-(\d+)-(\d+)")


class Commit(NamedTuple):
    """The file of one rank in a commit.

    Attributes:
        state: the number of the call of a training function, each of which has its own commits.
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
    """Return a number that is larger for files that reach a later call or attempt, and 0 for none."""
    return max((file.state << 32 | file.attempt for file in files), default=0)


def links_of(path: Path) -> Path:
    """Return the folder for the tensors that a file shares with others."""
    return path.with_name(LINKS + path.name)


def parts_of(path: Path) -> list[Path]:
    """Return the files that make up a commit. Joined in this order, they are a commit too."""
    return [path] if path.is_symlink() else [*sorted(links_of(path).glob("*")), path]


def write_whole(path: Path, target: Path) -> None:
    """Write a commit with its shared tensors into one file."""
    target.touch(mode=0o600)
    with target.open("wb") as file:
        for part in parts_of(path):
            with part.open("rb") as source:
                shutil.copyfileobj(source, file, 1 << 24)
        file.flush()
        os.fsync(file.fileno())


def move_to_disk(path: Path) -> None:
    """Free the memory of a commit. Only one rank of a host may call this.

    Raises:
        OSError: the disk cannot be written, or would be nearly full.
    """
    disk = path.with_name(DISK)
    if not disk.is_symlink():
        parent = Path(os.environ.get("TMPDIR") or DISK_PARENT).absolute()
        disk.symlink_to(tempfile.mkdtemp(prefix=DISK_PREFIX, dir=parent))
    if shutil.disk_usage(disk).free - sum(part.stat().st_size for part in parts_of(path)) < MIN_FREE_BYTES:
        raise OSError(errno.ENOSPC, "Less than 1 GB would stay free", str(disk.resolve()))
    write_whole(path, disk / path.name)
    link = path.with_name("moving")
    link.unlink(missing_ok=True)
    link.symlink_to(Path(DISK, path.name))
    link.replace(path)
    shutil.rmtree(links_of(path), ignore_errors=True)
    forget_unused(path.parent)


def remove_folder(folder: Path) -> None:
    """Remove a host's commits, in memory and on disk."""
    shutil.rmtree((folder / DISK).resolve(), ignore_errors=True)
    shutil.rmtree(folder, ignore_errors=True)


def remove(paths: Sequence[Path]) -> None:
    """Remove files of one folder, with their tensors. Other ranks may do the same meanwhile."""
    for path in paths:
        path.unlink(missing_ok=True)
        (path.with_name(DISK) / path.name).unlink(missing_ok=True)
        shutil.rmtree(links_of(path), ignore_errors=True)
    if paths:
        forget_unused(paths[0].parent)


def forget_unused(folder: Path) -> None:
    """Remove the shared tensors to which no commit links."""
    for path in (folder / SHARED).glob("*"):
        with suppress(FileNotFoundError):
            if path.stat().st_nlink == 1:
                path.unlink()


def remove_earlier(folder: Path, state: int, attempt: int, spared: Iterable[Commit] = ()) -> None:
    """Remove what the attempts before this one have written for a call, complete or not."""
    names = {path.name.removeprefix(LINKS) for path in folder.iterdir()} - {file.name for file in spared}
    matches = [re.fullmatch(rf"(?:commit|partial)-{state}-(\d+)-.*", name) for name in names]
    remove([folder / match[0] for match in matches if match and int(match[1]) < attempt])


def thin_out(folder: Path, states: Collection[int], outdated: Collection[int]) -> None:
    """Leave only the first file of the newest commit of these calls, and none if they are outdated."""
    files = [file for file in list_commits(folder) if file.state in states]
    newest = {file.state: file for file in sorted(files, key=lambda file: file._replace(rank=-file.rank))}
    remove([folder / file.name for file in files if file.state in outdated or file != newest[file.state]])
