"""Checkpoints of everything that changes in a run, so that a resumed run continues bit for bit.

`checkpoints/epoch_00003/` holds one file for each process and, written last, `manifest.json` with their digests: only
with it is the checkpoint complete. Files are written under a temporary name and renamed, and are safe to load with
torch's `weights_only`.
"""

from __future__ import annotations

import contextlib
import io
import json
import re
import shutil
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

import torch

from hvd_gossip.membership import link
from hvd_gossip.migrations.runs import PARSER_TYPES, continued_options, current_manifest, current_state
from hvd_gossip.train import config as configuration
from hvd_gossip.train.process_group import ProcessGroup, from_first
from hvd_gossip.train.records.wall_time import Seconds
from hvd_gossip.utils.files import digest, replace, write
from hvd_gossip.utils.terminal import shell_path

__all__ = ["Checkpoints", "Position", "Stage", "check_format", "complete_checkpoints", "read_files", "read_manifest"]

FORMAT = 5
"""A new one needs a migration in `migrations.runs`, and stored examples in the tests."""
MANIFEST = "manifest.json"
NAME = re.compile(r"epoch_(\d+)(?:_step_(\d+))?")


class Position(NamedTuple):
    """A point in a run.

    Attributes:
        epoch: epochs that are done.
        step: steps of the next one that are done.
    """

    epoch: int
    step: int = 0

    @property
    def folder(self) -> str:
        """The name of a checkpoint; names sort as positions do."""
        return f"epoch_{self.epoch:05d}" + (f"_step_{self.step:08d}" if self.step else "")

    def describe(self, epochs: int) -> str:
        """Return the position in words, for a run of this many epochs."""
        return f"{self.epoch} of {epochs} epochs and {self.step} steps"


class Saved(NamedTuple):
    """What a process has of a checkpoint.

    Attributes:
        position: when it was taken.
        state: of this process; where it has saved nothing, of another one.
        size: the number of processes that have saved something, those with the first numbers.
    """

    position: Position
    state: dict[str, Any]
    size: int


class Stage(IntEnum):
    """How far a process is with the newest checkpoint."""

    COMPLETE = 0
    WRITTEN = 1
    """Once all processes have written, `finish` makes the checkpoint count."""
    WRITING = 2


def complete_checkpoints(folder: Path) -> list[tuple[Position, Path]]:
    """Return positions and folders of the complete checkpoints in a folder, oldest first."""
    names = [(NAME.fullmatch(path.parent.name), path.parent) for path in folder.glob(f"*/{MANIFEST}")]
    return sorted((Position(int(name[1]), int(name[2] or 0)), place) for name, place in names if name)


def file_of(place: Path, rank: int) -> Path:
    """Return the file of a process in a checkpoint."""
    return place / f"rank_{rank:05d}.pt"


def read_file(place: Path, rank: int, manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return what a process has saved in a checkpoint, in today's format.

    Args:
        place: the checkpoint.
        rank: the process.
        manifest: of the checkpoint.

    Raises:
        ValueError: the file is missing or damaged, or holds other objects than tensors and plain values.
    """
    path = file_of(place, rank)
    if not path.exists():
        raise ValueError(f"checkpoint {path} is missing. {advice(place)}")
    data = path.read_bytes()
    if digest(data) != manifest["digests"][rank]:
        raise ValueError(f"checkpoint {path} is damaged (its content does not match {MANIFEST}). {advice(place)}")
    try:
        with torch.serialization.safe_globals(PARSER_TYPES):
            state = torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
    except Exception as error:
        # The text of torch has many lines, and advises to load the file without `weights_only`.
        raise ValueError(
            f"{path} is not a valid checkpoint: only tensors and plain values are allowed. The file is intact. If you "
            "trust it, allow its other types with torch.serialization.add_safe_globals in your task file."
        ) from error
    return current_state(state, manifest["format"])


def advice(place: Path) -> str:
    """Return what to do about a damaged checkpoint, whose other files may be the only copies of their replicas."""
    others = [other for _, other in complete_checkpoints(place.parent) if other != place]
    rename = f", or rename {place} to {place.name}.damaged to resume from {others[-1].name}" if others else ""
    return f"Restore it{rename or ' from a backup; the run has no other checkpoint'}."


def read_files(place: Path) -> Iterator[dict[str, Any]]:
    """Yield what each process has saved in a checkpoint, one after the other.

    Raises:
        ValueError: a file is missing or damaged.
    """
    manifest = read_manifest(place)
    for rank in range(len(manifest["digests"])):
        yield read_file(place, rank, manifest)


class NewerFormatError(ValueError):
    """A later release has written the checkpoint."""


def read_manifest(place: Path) -> dict[str, Any]:
    """Return the manifest of a checkpoint, with today's entries and options.

    Raises:
        ValueError: it is damaged, or of a newer format.
    """
    path = place / MANIFEST
    try:
        manifest = json.loads(path.read_bytes())
        # Nothing else is known about a newer format.
        if (version := manifest["format"]) <= FORMAT:
            if version < 1:
                raise ValueError(f"unknown format {version}")
            manifest = current_manifest(manifest)
            entries = {name: manifest[name] for name in ("format", "epoch", "step", "size", "digests")}
            return {**entries, "config": configuration.stored(dict(manifest["config"]))}
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise ValueError(f"checkpoint {path} is damaged: {error!r}. {advice(place)}") from error
    raise NewerFormatError(
        f"checkpoint {place} has format {version} from a newer release, but this release only reads formats up to "
        f"{FORMAT}. Upgrade hvd_gossip."
    )


def check_format(folder: Path) -> None:
    """Check that no later release has written checkpoints in a folder; damage is told when one is loaded.

    Raises:
        ValueError: one has.
    """
    for path in sorted(folder.glob(f"*/{MANIFEST}")):
        try:
            read_manifest(path.parent)
        except NewerFormatError:
            raise
        except ValueError:
            continue


class Checkpoints:
    """The checkpoints of one run folder.

    Args:
        group: the processes of the run; each saves and loads its own file.
        folder: where `epoch_…` folders lie.
        identity: what must be the same when resuming: dotted configuration names and values.
        size: the number of processes that the job began with, if some may have died since.
        kept: so many newest checkpoints stay once another one is complete, and at least one.

    Attributes:
        waiting: the time for which training has waited for checkpoints.
    """

    def __init__(
        self, group: ProcessGroup, folder: Path, identity: Mapping[str, Any], size: int = 0, kept: int = 2
    ) -> None:
        self._size, self._kept = size or group.size, max(1, kept)
        self.group, self.folder, self.identity = group, folder, dict(identity)
        self._writer = ThreadPoolExecutor(1, "checkpoint")
        self._pending: tuple[Position, Future[str], int] | None = None
        self.waiting = Seconds()
        self._last_save = time.monotonic()
        self._last_turn = self._last_save

    @property
    def minutes_since_last(self) -> float:
        """The time since the last checkpoint of this job, or since its start."""
        return (time.monotonic() - self._last_save) / 60

    def claim_turn(self, seconds: float) -> bool:
        """Return True once after this many seconds without a checkpoint, and never for 0 seconds."""
        now = time.monotonic()
        if not seconds or now - max(self._last_save, self._last_turn) < seconds:
            return False
        self._last_turn = now
        return True

    def after_newest(self, position: Position) -> Position:
        """Return a position, or the one after the newest checkpoint if that would replace a checkpoint taken there."""
        found = self.group.bcast(complete_checkpoints(self.folder)[-1:] if self.group.rank == 0 else None, root=0)
        steps = [newest.step + 1 for newest, _ in found if newest.epoch == position.epoch]
        return Position(position.epoch, max([position.step, *steps]))

    def save(self, position: Position, state: Mapping[str, Any]) -> None:
        """Save the state on every process; a checkpoint that is complete is left as it is."""
        self.write(position, state)
        self.finish()

    def write(self, position: Position, state: Mapping[str, Any]) -> None:
        """Do `start`, and wait until this process has written its file. `finish` reports any error."""
        self.start(position, state, copy=False)
        if self._pending:
            with self.waiting:
                wait([self._pending[1]])

    def start(self, position: Position, state: Mapping[str, Any], copy: bool = True) -> None:
        """Write a state in the background; the checkpoint counts once `finish` has been called.

        Args:
            position: when the state was taken.
            state: of this process.
            copy: whether training goes on, and changes the state, before it is written.
        """
        self.finish()
        place = self.folder / position.folder
        with self.waiting:
            if not self.group.bcast(self.group.rank == 0 and (place / MANIFEST).exists(), root=0):
                # The number of this process may change while the thread writes.
                path = file_of(place, self.group.rank)
                written = self._writer.submit(self._write, path, copy_state(state) if copy else state)
                self._pending = position, written, self.group.size

    @property
    def stage(self) -> Stage:
        """What this process does about the newest checkpoint."""
        if self._pending is None:
            return Stage.COMPLETE
        return Stage.WRITTEN if self._pending[1].done() else Stage.WRITING

    def _write(self, path: Path, state: Mapping[str, Any]) -> str:
        """Write this process's file, and return its digest."""
        with explained_errors():
            path.parent.mkdir(parents=True, exist_ok=True)
            with replace(path) as file:
                torch.save(state, file)
        return file.digest()

    def finish(self) -> None:
        """Wait for what is being written, and make it count; older checkpoints are removed.

        Raises:
            ValueError: on every rank, when one cannot write.
        """
        if self._pending is None:
            return
        (position, future, size), self._pending = self._pending, None
        with self.waiting:
            digests = self.group.gather(self.group.run_collectively(future.result), root=0)
            if self.group.size == size:
                self.group.run_collectively(lambda: self._complete(position, digests) if digests else None)
                link.count_commit()
                self._last_save = time.monotonic()
            # Otherwise ranks have died, and their files are missing: the next checkpoint is that of the others.

    def _complete(self, position: Position, digests: list[str]) -> None:
        """Write the manifest, and remove older checkpoints and what interrupted jobs have left of some."""
        place = self.folder / position.folder
        manifest = {"format": FORMAT, **position._asdict(), "size": self.group.size, "digests": digests}
        with explained_errors():
            write(place / MANIFEST, json.dumps({**manifest, "config": self.identity}, indent=1).encode())
        self._remove_others([place for _, place in complete_checkpoints(self.folder)[-self._kept :]])

    def remove_all(self) -> None:
        """Remove the checkpoints of a run that is done; all processes call this."""
        self.group.run_collectively(lambda: None if self.group.rank else self._remove_others([]))
        self._writer.shutdown()

    def _remove_others(self, kept: list[Path]) -> None:
        # Other names are those of copies that somebody has made.
        for old in {path for path in self.folder.iterdir() if NAME.fullmatch(path.name)}.difference(kept):
            (old / MANIFEST).unlink(missing_ok=True)
            # Some file systems take seconds to remove a large file.
            self._writer.submit(shutil.rmtree, old, ignore_errors=True)

    def load(self) -> Saved | None:
        """Return the newest complete checkpoint, or None without one.

        Raises:
            ValueError: on every rank, when it is damaged, or of another run; nothing is changed or removed.
        """
        newest = from_first(self.group, lambda: complete_checkpoints(self.folder)[-1:])
        if not newest:
            return None
        position, place = newest[0]
        manifest = from_first(self.group, lambda: read_manifest(place))
        return self.group.run_collectively(lambda: self._read(place, position, manifest))

    def _read(self, place: Path, position: Position, manifest: Mapping[str, Any]) -> Saved:
        self._check(manifest, place, position)
        return Saved(position, read_file(place, self.group.rank % manifest["size"], manifest), manifest["size"])

    def _check(self, manifest: Mapping[str, Any], place: Path, position: Position) -> None:
        """Check that a manifest is of this run, epoch and number of processes."""
        size, digests = manifest["size"], manifest["digests"]
        config = continued_options(manifest["config"], self.identity)
        # Ranks may have died since the run began: as many as then go on from what the others have saved.
        if not 0 < size <= self._size or len(digests) != size:
            raise ValueError(
                f"checkpoint {place} was saved by {size} ranks, but this job has {self.group.size}. Start the same "
                "number of ranks, pass --elastic true, or use another run folder."
            )
        other = [name for name, value in self.identity.items() if config.get(name, value) != value]
        if other or (manifest["epoch"], manifest["step"]) != position:
            raise ValueError(
                f"checkpoint {place} belongs to another run or epoch ({', '.join(other) or MANIFEST} does not match). "
                f"Choose another folder with --run. To start from its models, add "
                f"--init_from {shell_path(self.folder.parent)}"
            )


def copy_state(state: Any) -> Any:
    """Return a state whose tensors are copies on the CPU, which training does not change."""
    if isinstance(state, torch.Tensor):
        return state.detach().to("cpu", copy=True)
    if isinstance(state, Mapping):
        return {name: copy_state(value) for name, value in state.items()}
    return type(state)(map(copy_state, state)) if isinstance(state, list | tuple) else state


@contextlib.contextmanager
def explained_errors() -> Iterator[None]:
    """Turn the error of a file that cannot be written into a ValueError that says what is kept."""
    try:
        yield
    except OSError as error:
        raise ValueError(f"the checkpoint cannot be written: {error}; the last complete one is kept") from error
