"""What a rank tells the agent of its host, and learns from it. Without an agent, these functions do nothing."""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from hvd_gossip.membership.preloader import folder_on_this_host
from hvd_gossip.utils.private_files import is_private

__all__ = [
    "ATTEMPT",
    "COMMIT_FOLDER",
    "JOB",
    "MEMORY",
    "PREFIX",
    "SOCKET",
    "attempt",
    "connect",
    "count_commit",
    "folder",
    "folder_of",
    "is_asked_to_leave",
    "is_waiting",
    "job_name",
    "note",
    "waiting",
]

JOB = "HVD_GOSSIP_ELASTIC_JOB"
"""The variable that holds the random name of an elastic job."""
ATTEMPT = "HVD_GOSSIP_ELASTIC_ATTEMPT"
COMMIT_FOLDER = "HVD_GOSSIP_ELASTIC_COMMIT_FOLDER"
PREFIX = "hvd_gossip-elastic-"
MEMORY = "/dev/shm"
SOCKET = "agent"

_connection: socket.socket | None = None
_folder: Path | None = None
_lock = threading.Lock()
_job = ""
_waits = 0
_commits = 0


def folder_of(job: str) -> Path:
    """Return the folder of a job in this host's memory."""
    return Path(folder_on_this_host(f"{MEMORY}/{PREFIX}{job}"))


def connect() -> None:
    """Introduce this rank to the agent, if an elastic launcher has started it.

    Raises:
        RuntimeError: the agent cannot be reached.
    """
    global _connection, _folder, _job
    # Programs that this rank starts are no ranks of the job.
    job = os.environ.pop(JOB, None)
    if job is None:
        return
    path = folder_of(job)
    connection = socket.socket(socket.AF_UNIX)
    if not is_private(path) or connection.connect_ex(str(path / SOCKET)):
        connection.close()
        raise RuntimeError(
            f"This rank cannot reach the agent of hvd-gossip launch in {path}. In a container, it needs the host's "
            "/dev/shm and host name."
        )
    _connection = connection
    _folder = path
    _job = job
    os.register_at_fork(after_in_child=_forget)
    note(attempt=attempt())


def _forget() -> None:
    """Close the connection in a fork, so that the agent notices when the rank itself ends."""
    global _connection, _folder
    if _connection is not None:
        _connection.close()
    _connection = None
    _folder = None


def folder() -> Path | None:
    """Return the folder for commits, or None without an agent."""
    return _folder


def job_name() -> str:
    """Return the random name that all attempts of this job share."""
    return _job


def attempt() -> int:
    """Return the number of this start of the job."""
    return int(os.environ.get(ATTEMPT, 0))


def is_asked_to_leave() -> bool:
    """Return whether the launcher wants the ranks to save their state and end."""
    return _folder is not None and (_folder / f"leave-{attempt()}").exists()


def note(**facts: Any) -> None:
    """Tell the agent some facts; `Rank` and `FLAGS` in `hvd_gossip.membership.agent` list them."""
    if _connection is not None:
        # A job whose agent has died is about to be ended.
        with _lock, suppress(OSError):
            _connection.sendall(json.dumps(facts).encode() + b"\n", socket.MSG_NOSIGNAL)


def count_commit() -> None:
    """Tell the agent that the program has saved its progress once more."""
    global _commits
    _commits += 1
    note(commits=_commits)


def is_waiting() -> bool:
    """Return whether this rank has been waiting for others for a while. This also works without an agent."""
    return _waits > 0


@contextmanager
def waiting(seconds: float = 0.0) -> Iterator[None]:
    """Let the agent know that this rank waits for others inside, and has done so for some seconds."""
    global _waits
    _waits += 1
    if _waits == 1:
        note(waiting_since=time.time() - seconds)
    try:
        yield
    finally:
        _waits -= 1
        if not _waits:
            note(waiting_since=None)
