"""data.json: the classes and the test set of a run, and the changes of data that no run survives."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from hvd_gossip.tasks import DataSummary, Task
from hvd_gossip.train.records.checksums import changed_code, changed_data, have_changed, read_checksums, take_checksums
from hvd_gossip.train.records.run_folder import ABOUT, checkpoints_of, has_begun, read_about
from hvd_gossip.utils.files import write
from hvd_gossip.utils.terminal import shell_path

__all__ = ["DATA", "check_same_data", "describe_data", "edited_files", "record_data"]

DATA = "data.json"
MAX_CLASSES = 100
MAX_PLACES = 10
"""Longer lists are shortened in the log."""


def describe_data(summary: DataSummary, is_validated: bool) -> list[str]:
    """Return the lines that a run prints about its classes and its test set.

    Example:
        >>> describe_data(DataSummary(("a", " "), ("anna",), "the last speaker"), False)
        ["2 classes: a ' '", 'test set (the last speaker): anna']
    """
    lines = [
        f"{len(summary.classes):,} classes: {shortened(summary.classes, MAX_CLASSES)}",
        f"test set ({summary.rule}): {shortened(summary.test, MAX_PLACES)}",
    ]
    if is_validated:
        source = shortened(summary.validation, MAX_PLACES) or "a part of the training set"
        lines.append(f"evaluating on the validation set: {source}")
    return lines


def shortened(names: Sequence[str], limit: int) -> str:
    """Return the first names, quoted if they contain spaces or control characters."""
    shown = [name if name.isprintable() and " " not in name else repr(name) for name in names[:limit]]
    if len(names) > limit:
        shown.append(f"and {len(names) - limit:,} more in {DATA}")
    return " ".join(shown)


def record_data(folder: Path, task: Task) -> None:
    """Write data.json, after checking that a run that is resumed can go on with this data.

    Raises:
        ValueError: other files form the test set, or the number of training samples has changed.
    """
    if (folder / ABOUT).exists():
        has_other_digest = read_about(folder)["task"].get("digest") not in (None, task.digest)
        if has_other_digest and task.summary and stored_test_set(folder) not in (None, list(task.summary.test)):
            raise ValueError(
                f"{folder} began with the test set in its {DATA}, but the test set is now "
                f"{shortened(task.summary.test, MAX_PLACES)}. Its models may have been trained on the new test set, so "
                "start a new run with --run."
            )
        samples = read_checksums(folder).samples
        if samples not in (None, len(task.train)) and checkpoints_of(folder):
            raise ValueError(
                f"{folder}: the data has changed from {samples} to {len(task.train)} training samples. "
                f"Choose another folder with --run. To start from its model, add --init_from {shell_path(folder)}."
            )
        # The record has to describe the data that the run began with.
        if (folder / DATA).exists() or has_other_digest:
            return
    if task.summary is not None:
        write(folder / DATA, (json.dumps(dataclasses.asdict(task.summary), indent=1) + "\n").encode())


def check_same_data(folder: Path, task: Task) -> None:
    """Check that a task has the data that a run has last recorded.

    Raises:
        ValueError: it has not.
    """
    stored = read_checksums(folder)
    if changed := changed_data(stored, take_checksums(task, None, stored)):
        raise ValueError(f"{have_changed(changed)} since the run was trained.")


def edited_files(folder: Path, files: Mapping[str, str] | None, entry: str = "task") -> list[str]:
    """Return the files of the "task" or "extension" whose code is not what a run has last recorded."""
    return changed_code(read_checksums(folder), entry, files) if has_begun(folder) else []


def stored_test_set(folder: Path) -> object:
    """Return the test set in data.json, or None if the run has no such file."""
    path = folder / DATA
    try:
        return json.loads(path.read_bytes())["test"] if path.exists() else None
    except (OSError, ValueError, RecursionError, TypeError, KeyError) as error:
        raise ValueError(f"{path} is damaged ({error}). Restore it, or choose another run folder.") from error
