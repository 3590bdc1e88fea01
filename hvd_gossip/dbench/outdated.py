"""The runs of an experiment that an edit of its file or its extension has outdated, and the folder they move to."""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from hvd_gossip.dbench import experiment_file, versions
from hvd_gossip.dbench.experiment import Experiment, RunSpec, forget_runs, name_pattern, run_spec, runs_of
from hvd_gossip.dbench.failures import log_of
from hvd_gossip.dbench.used_code import used_code
from hvd_gossip.dbench.versions import Version, checksum_of
from hvd_gossip.migrations.checksums import FORMAT
from hvd_gossip.tasks.source_files import source_digests
from hvd_gossip.train import extension
from hvd_gossip.train.records import run_folder
from hvd_gossip.train.records.checksums import have_changed, read_checksums
from hvd_gossip.train.records.data_record import edited_files
from hvd_gossip.utils.plotting import counted

__all__ = ["Outdated", "find", "move", "prepare_start", "record_versions", "refusal"]

FOLDER = "outdated"
SPEC_OPTIONS = ("algorithm", "graph", "compression")


class Outdated(NamedTuple):
    """The outdated runs of an implementation.

    Attributes:
        implementation: Its name.
        reason: What has changed.
        folders: The run folders. Of a run that failed at once, only the log may exist.
    """

    implementation: str
    reason: str
    folders: list[Path]

    @property
    def trained(self) -> list[Path]:
        """The runs that have results."""
        return list(filter(run_folder.has_begun, self.folders))

    def describe(self) -> list[str]:
        """Return a line with the reason, and one for each run."""
        heading = f"{self.implementation} has {counted(len(self.folders), 'outdated run')}, because {self.reason}:"
        return [heading, *(f"  {folder}" for folder in self.folders)]


class ExtensionCode:
    """The extension of an experiment as it is on the disk now."""

    def __init__(self, name: str) -> None:
        self.path = extension.check_file(name)
        self.files = source_digests(self.path)

    def used_by(self, experiment: Experiment, name: str) -> str:
        """Return the checksum of the code that an implementation uses."""
        own = experiment.implementations[name]
        options = experiment.options | own
        specs = [options.get(option) for option in SPEC_OPTIONS]
        specs += [value for values in own.get("search", {}).values() for value in values]
        return used_code(self.path, self.files, [spec for spec in specs if isinstance(spec, str)])

    def edits(self, experiment: Experiment, name: str) -> list[str]:
        """Return the files in which code has changed that an implementation's runs were trained with."""
        edited = {run: edited_files(run, self.files, "extension") for run in runs_of(experiment.path, name)}
        if not any(edited.values()):
            return []
        code = self.used_by(experiment, name)
        version = versions.read(experiment.path).get(name)
        if version is None:
            # Earlier releases have recorded only whole files, so any edit may concern a method of the extension.
            is_built_in = code == used_code(self.path, self.files, [])
            stale = [] if is_built_in else list(edited)
        else:
            stale = [run for run in edited if edited[run] and not is_equivalent(run, version, code)]
        return sorted({file for run in stale for file in edited[run]})

    def version(self, experiment: Experiment, name: str) -> Version:
        """Return the version of an implementation that has no `edits`."""
        used = self.used_by(experiment, name)
        extensions = {extension_of(run) for run in runs_of(experiment.path, name) if run_folder.has_begun(run)}
        recorded = versions.read(experiment.path).get(name)
        if recorded and recorded.code == used:
            # A run that has just started has no results yet.
            extensions.update(recorded.extensions)
        return Version(used, sorted({*extensions, checksum_of(self.files)}))


def extension_of(run: Path) -> str:
    """Return the checksum of the extension with which a run was trained."""
    return checksum_of(read_checksums(run).code["extension"])


def is_equivalent(run: Path, version: Version, code: str) -> bool:
    """Return whether a run was trained with the given `used_code`."""
    return version.code == code and extension_of(run) in version.extensions


def saved_experiment(experiment: Experiment) -> Experiment:
    """Return the copy in an experiment's folder, which may have been moved, or the experiment if there is no copy."""
    return dataclasses.replace(experiment_file.read_copy(experiment.path) or experiment, folder=experiment.folder)


def find(experiment: Experiment) -> list[Outdated]:
    """Return the runs in an experiment's folder that it would not train in the same way now.

    This includes the scales that are not selected, and the implementations that have been removed from the file.
    """
    saved = saved_experiment(experiment)
    code = ExtensionCode(experiment.extension) if experiment.extension else None
    changes = experiment_file.changes(saved, experiment)
    first = next(iter(saved.implementations))
    revised: dict[str, str] = {}
    found = []
    for name in saved.implementations:
        options, grid = changes.get(name, ([], []))
        if options:
            revised[name] = f"its options have changed ({'; '.join(options)})"
        elif code and (files := code.edits(saved, name)):
            revised[name] = f"it uses the extension, and {have_changed(files)}"
        elif experiment.budgets and first in revised:
            revised[name] = f"{first} has changed, which sets its budget"
        folders = folders_of(experiment.path, name)
        if name in revised:
            found.append(Outdated(name, revised[name], folders))
        elif grid:
            kept = set(tuning_folders(experiment, name, saved.grid(name).scales))
            others = [folder for folder in folders if folder not in kept]
            found.append(Outdated(name, f"its tuning has changed ({'; '.join(grid)})", others))
    return [entry for entry in found if entry.folders]


def folders_of(parent: Path, name: str) -> list[Path]:
    """Return the folders of all runs of an implementation that have been started."""
    # An elastic run continues in further folders.
    pattern = re.compile(rf"{name_pattern(name)}(-part\d+)?")
    names = {path.name.removesuffix(".log") for path in parent.glob(f"{name}-n*")}
    return [parent / each for each in sorted(names) if pattern.fullmatch(each)]


def tuning_folders(experiment: Experiment, name: str, scales: Sequence[int]) -> Iterator[Path]:
    """Yield the folders of the runs that try the learning rates and settings of an implementation."""
    grid = experiment.grid(name)
    rates: Sequence[float | None] = grid.learning_rates or [None]
    if grid.is_tuned:
        for n, rate, setting in itertools.product({*scales, *grid.scales}, rates, experiment.settings(name)):
            yield run_spec(experiment, name, n, grid.seeds[0], rate, True, setting).folder


def refusal(experiment: Experiment, names: Iterable[str]) -> str:
    """Return the message that stops an experiment in which these implementations have outdated runs."""
    return (
        f"Runs of {', '.join(names)} are outdated. Undo the change, or add --repeat_outdated to move them to "
        f"{experiment.path / FOLDER} and train them again. All other runs are kept."
    )


def move(experiment: Experiment, found: Sequence[Outdated]) -> Path:
    """Move runs and their logs to a new folder with a copy of the experiment that they belong to, and return it."""
    parent = experiment.path
    number = next(number for number in itertools.count(1) if not (parent / FOLDER / str(number)).exists())
    target = parent / FOLDER / str(number)
    target.mkdir(parents=True)
    saved = saved_experiment(experiment)
    names = [entry.implementation for entry in found]
    implementations: dict[str, dict[str, Any]] = {}
    for name in names:
        own = saved.implementations[name]
        # A report of both folders must not take old and new runs for seeds of one implementation.
        implementations[name] = own | {"label": f"{own.get('label', name)} (outdated {number})"}
    old = dataclasses.replace(saved, folder=str(target), implementations=implementations)
    experiment_file.write_copy(experiment_file.entries(old), target / experiment_file.copy_path(parent).name)
    versions.save(target, {name: version for name, version in versions.read(parent).items() if name in names})
    for folder in (folder for entry in found for folder in entry.folders):
        for path in filter(Path.exists, (folder, log_of(folder))):
            path.rename(target / path.name)
    forget_runs()
    return target


def record_versions(experiment: Experiment) -> None:
    """Record the code of each implementation, after outdated runs have been moved and the copy has been saved."""
    if experiment.extension is not None:
        code = ExtensionCode(experiment.extension)
        saved = saved_experiment(experiment)
        versions.save(experiment.path, {name: code.version(saved, name) for name in saved.implementations})


def prepare_start(experiment: Experiment, spec: RunSpec) -> None:
    """Check the extension before a run starts, since it may be edited while the experiment is running.

    Raises:
        ValueError: The other runs of its implementation are outdated by now.
    """
    if experiment.extension is None:
        return
    code = ExtensionCode(experiment.extension)
    if files := code.edits(experiment, spec.implementation):
        raise ValueError(f"{have_changed(files)}. {refusal(experiment, [spec.implementation])}")
    recorded = versions.read(experiment.path)
    recorded[spec.implementation] = code.version(experiment, spec.implementation)
    versions.save(experiment.path, recorded)
    if edited_files(spec.folder, code.files, "extension"):
        # The trainer compares whole files, and would mark the resumed run as a mixture of two versions.
        stored = read_checksums(spec.folder)
        checksums = stored._replace(code=stored.code | {"extension": code.files})
        about = run_folder.read_about(spec.folder)
        run_folder.write_about(spec.folder, about | {"checksums": {"format": FORMAT, **checksums._asdict()}})
