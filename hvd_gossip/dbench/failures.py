"""Runs that have failed. DBench ends the log of such a run with the reason, and reports read it there."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.dbench import experiment_file
from hvd_gossip.utils.plotting import counted

__all__ = ["Failure", "describe", "find", "log_of", "record"]

FAILED = "hvd-gossip dbench: the run failed: "
"""Starts the last line of the log until the run is tried again."""
ERROR = re.compile(r"hvd-gossip: error: (.+)|^(?:\[rank ?\d+\]:? )?([\w.]*(?:Error|Exception)(?:: .*)?)$")
TAIL_BYTES = 100_000
MAX_REASON_LENGTH = 300


class Failure(NamedTuple):
    """A run whose last attempt has failed.

    Attributes:
        implementation: The label of its implementation.
        n: The number of replicas.
        folder: The run folder, which may not exist.
        reason: The error message.
    """

    implementation: str
    n: int
    folder: Path
    reason: str


def log_of(folder: Path) -> Path:
    """Return the file for the output of a run, which lies beside its folder."""
    return folder.with_name(folder.name + ".log")


def last_attempt(log: Path) -> list[str]:
    """Return the last lines that a run has printed since its command was last started."""
    try:
        with log.open("rb") as file:
            file.seek(max(file.seek(0, os.SEEK_END) - TAIL_BYTES, 0))
            text = file.read().decode(errors="replace")
    except OSError:
        return []
    # The output of a killed attempt may end within a line.
    output = re.split(r"\$ .* --run[ =].*\n", text)[-1]
    return [line.strip() for line in output.splitlines() if line.strip()]


def record(folder: Path, status: int) -> None:
    """Append the reason to the log of a run that has failed with an exit status."""
    lines = last_attempt(log_of(folder))
    errors = [match[1] or match[2] for line in lines if (match := ERROR.search(line))]
    if errors:
        reason = errors[-1]
    elif status < 0:
        reason = f"ended by signal {-status} ({signal.strsignal(-status)})"
    else:
        # Open MPI ends its messages with a line of dashes.
        messages = [line for line in lines if line.strip("-")]
        reason = f"exit status {status}" + (f" after: {messages[-1]}" if messages else "")
    with log_of(folder).open("a", encoding="utf-8") as file:
        file.write(f"\n{FAILED}{reason[:MAX_REASON_LENGTH]}\n")


def find(paths: Iterable[Path]) -> list[Failure]:
    """Return the failed runs among experiment folders, run folders and logs."""
    failures = []
    for log in dict.fromkeys(log for path in paths for log in logs_at(path)):
        place = re.fullmatch(r"([^@]+)-n(\d+)-s\d+.*", log.stem)
        label = place and experiment_file.outline(log.parent).labels.get(place[1])
        lines = last_attempt(log) if label else []
        if place and label and lines and lines[-1].startswith(FAILED):
            failures.append(Failure(label, int(place[2]), log.with_suffix(""), lines[-1].removeprefix(FAILED)))
    return failures


def logs_at(path: Path) -> Iterator[Path]:
    """Yield the files that may be the logs of the runs at a path."""
    if path.suffix == ".log":
        yield path
    elif path.name and log_of(path).is_file():
        yield log_of(path)
    elif path.is_dir():
        yield from sorted(path.glob("*.log"))


def describe(failures: Sequence[Failure]) -> list[str]:
    """Return a line for each implementation and reason."""
    alike: dict[tuple[str, str], list[Failure]] = {}
    for failure in failures:
        alike.setdefault((failure.implementation, failure.reason), []).append(failure)
    return [
        f"{name} failed in {counted(len(runs), 'run')} (see {log_of(runs[0].folder)}): {reason}"
        for (name, reason), runs in alike.items()
    ]
