"""data.json: the classes and the test set of a run, and the check that a resumed run has the same data and code."""

from __future__ import annotations

import dataclasses
import json
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path

from hvd_gossip.tasks import DataSummary, Task
from hvd_gossip.tasks.source_files import changed_files
from hvd_gossip.train.records.run_folder import ABOUT, has_begun, read_about, write_about
from hvd_gossip.utils.files import write

__all__ = [
    "DATA",
    "check_same_data",
    "describe_data",
    "edited_files",
    "record_data",
    "record_edit",
    "record_edit_of",
    "warn_of_other_origin",
]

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
    """Write data.json, after checking that a run that is resumed has the data that it began with.

    Raises:
        ValueError: the test set is another one, or is unknown and the number of samples has changed.

    Warns:
        UserWarning: the contents of the files have changed, but not the number of samples.
    """
    if (folder / ABOUT).exists():
        check_same_data(folder, task)
        # The record has to describe the data that the run began with.
        if (folder / DATA).exists() or read_about(folder)["task"].get("digest") not in (None, task.digest):
            return
    if task.summary is not None:
        write(folder / DATA, (json.dumps(dataclasses.asdict(task.summary), indent=1) + "\n").encode())


def check_same_data(folder: Path, task: Task) -> None:
    """Compare a task with the records of a run. Checkpoints also refuse another number of samples."""
    stored = read_about(folder)["task"]
    if task.digest is None or stored.get("digest") is None:
        return
    has_same_size = stored.get("samples") == len(task.train)
    if stored["digest"] == task.digest and has_same_size:
        return
    message = f"{folder}: the data has changed since the run began"
    if task.summary is not None:
        advice = "Its models may have been trained on the new test set, so start a new run with --run."
        test = stored_test_set(folder)
        # The way in which wikitext2 is split has never changed.
        if test is None and task.name != "wikitext2":
            message += f", or this release splits or labels it differently. {advice}"
            # Earlier releases resumed such a run with a warning if the number of samples was the same.
            if not has_same_size:
                raise ValueError(message)
        else:
            message += ". If files have moved into the test set, start a new run with --run."
        if test not in (None, list(task.summary.test)) and stored["digest"] != task.digest:
            now = shortened(task.summary.test, MAX_PLACES)
            raise ValueError(f"{folder} began with the test set in its {DATA}, but the test set is now {now}. {advice}")
    if has_same_size:
        warnings.warn(message, stacklevel=2)


def edited_files(folder: Path, files: Mapping[str, str] | None, entry: str = "task") -> list[str]:
    """Return the files of the "task" or "extension" whose code is not what a run has last recorded."""
    stored = read_about(folder).get(entry, {}) if has_begun(folder) else {}
    before = stored.get("later_files") or stored.get("files")
    # The task file may have been renamed.
    if not before or not files or sorted(before.values()) == sorted(files.values()):
        return []
    return changed_files(before, files)


def record_edit(folder: Path, task: Task, will_train: bool) -> bool:
    """Return whether the task file has been edited. Warn of it, and note it in about.json if training goes on."""
    return record_edit_of("task", folder, task.files, will_train)


def record_edit_of(entry: str, folder: Path, files: Mapping[str, str] | None, will_train: bool) -> bool:
    """Do `record_edit` for the files of the "task" or the "extension"."""
    if not (edited := edited_files(folder, files, entry)):
        return False
    effect = "The remaining epochs use the new code" if will_train else "Its results are those of the old code"
    warnings.warn(
        f"{folder}: {', '.join(edited)} has changed since the run was trained. {effect}. To train the new code from "
        "the start, choose another folder with --run.",
        stacklevel=2,
    )
    if will_train:
        about = read_about(folder)
        about[entry]["later_files"] = files
        write_about(folder, about)
    return True


def stored_test_set(folder: Path) -> object:
    """Return the test set in data.json, or None if the run is from a release that did not write this file."""
    path = folder / DATA
    try:
        return json.loads(path.read_bytes())["test"] if path.exists() else None
    except (OSError, ValueError, RecursionError, TypeError, KeyError) as error:
        raise ValueError(f"{path} is damaged ({error}). Restore it, or choose another run folder.") from error


def warn_of_other_origin(origin: Path, task: Task) -> None:
    """Warn if a run counts the epochs of another run that was trained on other data of the same task."""
    if task.summary is None or task.digest is None or not (origin / ABOUT).exists():
        return
    stored = read_about(origin)["task"]
    if stored.get("name") == task.name and stored.get("digest") not in (None, task.digest):
        warnings.warn(f"{origin} was trained on other data, which may include this run's test set", stacklevel=2)
