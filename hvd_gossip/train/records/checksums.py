"""The checksums of a run's code and data in about.json, and the rule for a run that finds other ones.

Other data is refused, and so is other code for a finished run. An unfinished run goes on with other code, warns, and
records the change.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from hvd_gossip.migrations.checksums import FORMAT, current_checksums, current_code
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.fingerprints import Fingerprint, fingerprint, is_same_data
from hvd_gossip.tasks.source_files import SourceDigests, changed_files
from hvd_gossip.train.records.run_folder import ABOUT, checkpoints_of, read_about, write_about
from hvd_gossip.utils.terminal import shell_path

__all__ = [
    "Checksums",
    "changed_code",
    "changed_data",
    "check_continuation",
    "checksums_in",
    "describe_changes",
    "have_changed",
    "read_checksums",
    "record_checksums",
    "take_checksums",
]

SETS = {"train": "the training data", "test": "the test or validation data"}


class Checksums(NamedTuple):
    """What the newest epochs of a run were trained and evaluated with.

    Attributes:
        code: the checksums of the files of the "task" and of the "extension".
        samples: the number of training samples, if it is known.
        digest: that of the task, if it has one.
        sets: the fingerprints of the "train" and the "test" set, unless the digest covers them.
        changes: for each time that the run went on with other code or data, "what" differed after which "epoch".
        python: the version of Python, if the checksums of the code depend on it.
    """

    code: dict[str, Mapping[str, str]]
    samples: int | None
    digest: str | None
    sets: dict[str, Fingerprint]
    changes: list[dict[str, Any]]
    python: str | None = None


def take_checksums(task: Task, extension: Mapping[str, str] | None, stored: Checksums | None = None) -> Checksums:
    """Return the checksums of a task and an extension, given those that they will be compared with."""
    # A task file may have kept the digest of a task whose samples it has replaced.
    names = SETS if task.files or task.digest is None else ()
    sets = {name: fingerprint(getattr(task, name), stored.sets.get(name) if stored else None) for name in names}
    code = {"task": task.files or {}, "extension": extension or {}}
    return Checksums(code, len(task.train), task.digest, sets, [])


def read_checksums(folder: Path) -> Checksums:
    """Return the checksums of a run.

    Raises:
        ValueError: its about.json is missing, damaged or of a newer release.
    """
    return checksums_in(read_about(folder), folder)


def checksums_in(about: Mapping[str, Any], folder: Path) -> Checksums:
    """Do `read_checksums` for an about.json that has been read."""
    try:
        values = current_checksums(about)
        if (version := values.pop("format")) <= FORMAT:
            checksums = Checksums(**values)
            # This reads all entries.
            changed_data(checksums, checksums)
            describe_changes(checksums)
            return checksums._replace(code={name: dict(checksums.code[name]) for name in ("task", "extension")})
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise ValueError(f"{folder / ABOUT} is damaged: its checksums cannot be read ({error!r}).") from error
    raise ValueError(f"{folder / ABOUT} has checksums of format {version} from a newer release. Upgrade hvd_gossip.")


def changed_code(stored: Checksums, entry: str, files: Mapping[str, str] | None) -> list[str]:
    """Return the files of the "task" or the "extension" that are not what a run has recorded."""
    if not isinstance(files, SourceDigests):
        return []
    before = current_code(stored.code[entry], stored.python, files.sources, files)
    # The task file may have been renamed.
    if not before or sorted(before.values()) == sorted(files.values()):
        return []
    return changed_files(before, files)


def changed_data(stored: Checksums, now: Checksums) -> list[str]:
    """Return the names of the data that differs, as far as both have checksums of it."""
    changed = {name for name in stored.sets.keys() & now.sets if not is_same_data(stored.sets[name], now.sets[name])}
    if stored.samples and now.samples and stored.samples != now.samples:
        changed.add("train")
    if not changed and stored.digest and now.digest and stored.digest != now.digest:
        return ["the data"]
    return [title for name, title in SETS.items() if name in changed]


def changed_parts(stored: Checksums, now: Checksums) -> list[str]:
    """Return the names of the files and the data that differ."""
    files = [name for entry, digests in now.code.items() for name in changed_code(stored, entry, digests)]
    return files + changed_data(stored, now)


def have_changed(names: list[str]) -> str:
    """Return the words that say what has changed.

    Example:
        >>> have_changed(["task.py", "net.py", "the data"])
        'task.py, net.py and the data have changed'
    """
    *others, last = names
    return f"{', '.join(others)} and {last} have changed" if others else f"{last} has changed"


def describe_changes(checksums: Checksums) -> list[str]:
    """Return the words for each change that a run has gone on with."""
    texts = []
    for change in checksums.changes:
        when = f", after {change['epoch']} of its epochs" if "epoch" in change else ""
        texts.append(f"{have_changed(change['what'])} during the run{when}")
    return texts


def check_continuation(folder: Path, task: Task, extension: Mapping[str, str] | None, is_finished: bool) -> Checksums:
    """Check that a run's epochs may count for this task and extension, and return the checksums of these.

    Raises:
        ValueError: the data has changed, or the code of a run that is finished.
    """
    stored = read_checksums(folder)
    now = take_checksums(task, extension, stored)
    advice = "Choose another folder with --run."
    if checkpoints_of(folder):
        advice += f" To start from its model, add --init_from {shell_path(folder)}."
    if is_finished and (changed := changed_parts(stored, now)):
        raise ValueError(
            f"{folder} is finished, but {have_changed(changed)} since it was trained, so its results are out of date. "
            + advice
        )
    if changed := changed_data(stored, now):
        raise ValueError(
            f"{folder} cannot be continued: {have_changed(changed)} since it was trained, so its model may have seen "
            f"the new test set. {advice}"
        )
    return now


def record_checksums(
    folder: Path, task: Task, extension: Mapping[str, str] | None, origin: Path | None = None, epoch: int = 0
) -> None:
    """Store the checksums with which a run is about to train, and warn if its earlier epochs had other code.

    Args:
        folder: the run folder.
        task: with the samples that the run uses.
        extension: the checksums of its files, if the run has one.
        origin: the run that has trained the earlier epochs, if there are any. It may be this one.
        epoch: the number of those epochs.

    Raises:
        ValueError: they had other data.
    """
    stored = read_checksums(origin) if origin and (origin / ABOUT).exists() else None
    now = check_continuation(origin, task, extension, False) if origin and stored else take_checksums(task, extension)
    if stored:
        now.changes.extend(stored.changes)
    if stored and (changed := changed_parts(stored, now)):
        now.changes.append({"epoch": epoch, "what": changed})
        earlier = "the run" if origin == folder else origin
        advice = "choose another folder with --run" if origin == folder else "leave out --keep_epochs in a new run"
        warnings.warn(
            f"{folder}: {have_changed(changed)} since {earlier} was trained. The remaining epochs use the new code, "
            f"and reports will say so. To train all epochs with it, {advice}.",
            stacklevel=2,
        )
    write_about(folder, read_about(folder) | {"checksums": {"format": FORMAT, **now._asdict()}})
