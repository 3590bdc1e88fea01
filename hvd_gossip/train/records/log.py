"""The records of a run: metrics.jsonl, TensorBoard's events, and a bar or lines on standard output."""

from __future__ import annotations

import json
import math
import sys
import time
import warnings
from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from typing import IO, Any

import numpy as np
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from torch import Tensor

from hvd_gossip.migrations.runs import current_record
from hvd_gossip.tasks import Metric, Task
from hvd_gossip.tasks.base import SampleError
from hvd_gossip.tasks.user_module import explained
from hvd_gossip.train import config as configuration
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.process_group import ProcessGroup
from hvd_gossip.train.records import run_folder
from hvd_gossip.train.records.entries import describe_others
from hvd_gossip.train.records.step_log import StepLog
from hvd_gossip.train.records.tensorboard import Events
from hvd_gossip.train.records.wall_time import describe_time
from hvd_gossip.utils.files import append, write
from hvd_gossip.utils.tables import as_text
from hvd_gossip.utils.terminal import duration, is_terminal, printable, shell_path
from hvd_gossip.utils.text_files import read_lines

__all__ = ["Log", "Recorder", "copy_records", "describe_sample", "finite", "read"]

BUILTIN_OPTIONS = ("optimizer.momentum", "optimizer.nesterov", "optimizer.weight_decay")
"""They do not describe a task's own optimizer."""
MAX_LINE = 100_000_000
"""The record of an epoch has a few hundred characters per replica."""


def finite(value: Any) -> Any:
    """Return a value with NaN and infinity as None, for JSON has neither."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {key: finite(item) for key, item in value.items()}
    return [finite(item) for item in value] if isinstance(value, list) else value


def read(path: Path) -> list[dict[str, Any]]:
    """Return the records of a metrics.jsonl; a last line cut short by an interruption is left out.

    Raises:
        ValueError: another line is damaged, or the lines are not those of epochs 1, 2, 3, …
    """
    if not path.exists():
        return []
    filled = [(number, text) for number, text in read_lines(path, MAX_LINE) if text.strip()]
    records = []
    for epoch, (number, text) in enumerate(filled, start=1):
        try:
            record = json.loads(text)
        except (ValueError, RecursionError) as error:
            is_closed = text.count("}") >= text.count("{") > 0
            if is_closed or epoch < len(filled):
                raise ValueError(f"{path}, line {number} is damaged: {error}. {advice(path)}") from error
            break
        if not isinstance(record, dict) or record.get("epoch") != epoch:
            raise ValueError(f"{path}, line {number} is damaged: expected the record of epoch {epoch}. {advice(path)}")
        records.append(current_record(record))
    return records


def advice(path: Path) -> str:
    """Return what to do about a metrics.jsonl that lacks records."""
    return f"Restore the file, or start a new run from its models with --init_from {shell_path(path.parent)} --run …"


def write_records(path: Path, records: list[dict[str, Any]]) -> None:
    """Replace a metrics.jsonl by these records."""
    write(path, "".join(json.dumps(record) + "\n" for record in records).encode())


def copy_records(run: Path, folder: Path, epochs: int) -> None:
    """Copy the records of another run's first epochs to a run folder that has none.

    Raises:
        ValueError: the records are damaged.
    """
    records = read(run / "metrics.jsonl")[:epochs]
    write_records(folder / "metrics.jsonl", records)


class Log:
    """The records of a run, kept by process 0.

    Args:
        config: of the run.
        task: has the metric, and perhaps a callback.
        hyperparameters: those that are no options, by dotted names.
        steps: length of an epoch.
        done: epochs already trained; records of later ones, left by an interruption, are dropped.
        step: steps already taken of the next epoch.
        is_start: whether the job has not trained yet, so that an error of the callback costs nothing.
    """

    def __init__(
        self,
        config: TrainConfig,
        task: Task,
        hyperparameters: dict[str, Any],
        steps: int,
        done: int,
        step: int,
        is_start: bool = True,
    ) -> None:
        assert config.run is not None and config.epochs is not None
        folder = Path(config.run)
        self.path = folder / "metrics.jsonl"
        records = read(self.path)
        if len(records) < done:
            raise ValueError(
                f"{self.path} contains {len(records)} epochs, but the checkpoint is from epoch {done}. "
                f"{advice(self.path)}"
            )
        # An interruption can leave one record without its checkpoint. More of them may be results that somebody needs.
        if len(records) > done + 1:
            copy = next(path for number in count(1) if not (path := folder / f"metrics.{number}.jsonl").exists())
            write_records(copy, records)
            text = f"epochs {done + 1} to {len(records)} have no checkpoint and will be repeated"
            print(printable(f"{folder}: {text}; their records are kept in {copy.name}"), file=sys.stderr, flush=True)
        write_records(self.path, records[:done])
        values = configuration.flat(configuration.nested(config))
        if hyperparameters:
            values = {name: value for name, value in values.items() if name not in BUILTIN_OPTIONS} | hyperparameters
        self._tracker = task.log or (lambda record: None)
        self._tracker_title = f"task {config.task}: log(record) failed"
        self._has_tracker_failed = False
        if is_start:
            with explained(self._tracker_title):
                self._tracker({"config": values})
        else:
            self._callback({"config": values})
        self.metric = task.metric
        self.events = Events(folder, done, done * steps + step, values, task.metric)
        self.step_log = StepLog(config.log_every, self._emit_step)
        self.epochs, self.steps = config.epochs, steps
        self._done, self._start = done, time.monotonic()
        kind = ("bar" if is_terminal() else "lines") if config.progress == "auto" else config.progress
        self.lines = kind in ("bar", "lines")
        console = Console(force_terminal=True if kind == "bar" else None)
        columns = (TextColumn("epoch {task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
        self.bar = Progress(*columns, console=console, disable=kind != "bar", transient=True)
        self.task = self.bar.add_task("", total=steps)
        self.bar.start()

    def _callback(self, record: dict[str, Any]) -> None:
        """Pass a record to the task's function. A tracker that is down must not end the run."""
        try:
            with explained(self._tracker_title):
                self._tracker(record)
        except SampleError as error:
            if not self._has_tracker_failed:
                warnings.warn(f"{error}. Training continues, and the run folder has all records.", stacklevel=1)
            self._has_tracker_failed = True

    def begin(self, epoch: int, step: int, position: int) -> None:
        """Start an epoch, counted from 1, after `step` steps of it and `position` steps of the run."""
        self.bar.reset(self.task, total=self.steps, completed=step, description=f"{epoch}/{self.epochs}")
        self.step_log.begin(position)

    def step(self, position: int, lr: float, samples: float, measure: Callable[[], Tensor]) -> None:
        """Count a step, and record it if that is due; see `StepLog.step`."""
        self.bar.advance(self.task)
        self.step_log.step(position, lr, samples, measure)

    def _emit_step(self, record: dict[str, Any]) -> None:
        self.events.step(record)
        self._callback(record)

    def write(self, record: dict[str, Any]) -> None:
        """Write the record of an epoch to metrics.jsonl."""
        # A node that crashes must not lose the record of a checkpoint that is safe on the disk.
        append(self.path, (json.dumps(finite(record)) + "\n").encode(), sync=True)

    def epoch(self, record: dict[str, Any]) -> None:
        """Write the record of an epoch, and show it."""
        self.write(record)
        self.step_log.flush()
        self.events.epoch(record)
        self._callback(numbers_of(record) | numbers_of(record.get("validation", {}), "validation/"))
        if self.lines:
            text = line(record, self.epochs, self.metric) + self._time_left(record["epoch"])
            self.bar.console.print(as_text(text), soft_wrap=True)

    def merged(self, record: dict[str, Any]) -> None:
        """Pass the scores of the merged model to the task's function."""
        self._callback({"step": self.epochs * self.steps} | numbers_of(record, "merged/"))

    def flush(self) -> None:
        """Write the records of all steps so far. A run that resumes from here does not repeat them."""
        self.step_log.flush()
        self.events.flush()

    def _time_left(self, epoch: int) -> str:
        """Return how long the epochs to come take, if they take as long as those of this process so far."""
        seconds = (time.monotonic() - self._start) / max(1, epoch - self._done) * (self.epochs - epoch)
        return f", {duration(seconds)} left" if seconds else ""

    def close(self) -> None:
        """Remove the bar, and write the last events."""
        self.bar.stop()
        self.events.flush()


def numbers_of(record: Mapping[str, Any], prefix: str = "") -> dict[str, float]:
    """Return the entries of a record that are single numbers."""
    return {prefix + name: value for name, value in record.items() if isinstance(value, int | float)}


def line(record: dict[str, Any], epochs: int, metric: Metric) -> str:
    """Return one epoch in one line."""
    name, reached = metric.name, ""
    if name in record:
        value, *others = (metric.text(record[name + end]) for end in ("", "_mean", "_worst") if name + end in record)
        replicas = ", replicas {} (worst {}){}".format(*others, describe_sample(record)) if others else ""
        reached = f"{name}: averaged {value}{replicas}{describe_others(record, metric)}  "
    staleness = ""
    if pace := record.get("asynchrony"):
        staleness = f"staleness {np.mean(pace['staleness_mean']):.1f} (max {max(pace['staleness_max'])})  "
    names = {"gain": "gain {:.3g}", "excess_loss": "excess loss {:.2g}", "delayed_part": "{:.0%} late"}
    measured = ", ".join(text.format(record[key]) for key, text in names.items() if key in record and key != name)
    measured += "  " if measured else ""
    speed = ""
    if "samples" in record:
        seconds = max(record["seconds"], 1e-9)
        share = float(np.mean(record["communication_seconds"])) / seconds
        speed = f", {record['samples'] / seconds:,.0f} samples/s, {100 * share:.0f} % communication"
    return (
        f"epoch {record['epoch']:>{len(str(epochs))}}/{epochs}  train loss {record['train_loss']:.4f}  {reached}"
        f"consensus distance {record['consensus_distance']:.3g}  {measured}{staleness}{describe_time(record)}{speed}"
    )


def describe_sample(record: Mapping[str, Any]) -> str:
    """Return on how many samples the replicas were evaluated, unless on the whole test set."""
    count = record.get("replica_test_samples")
    return "" if count is None or count == record.get("test_samples") else f" on {count:,} samples"


class Recorder:
    """What all processes tell of a run: process 0 keeps the folder and the `Log`, and if it dies the next one does.

    Args:
        group: the processes of the run.
        config: of the run.
        steps: length of an epoch.
        task: has the metric, and perhaps a callback.
        hyperparameters: those that are no options, by dotted names.

    Attributes:
        log: None on processes that keep no records.
    """

    def __init__(
        self, group: ProcessGroup, config: TrainConfig, steps: int, task: Task, hyperparameters: dict[str, Any]
    ) -> None:
        assert config.run is not None
        self._group, self._config, self._task = group, config, task
        self.hyperparameters = hyperparameters
        self.folder, self._steps = Path(config.run), steps
        self.log: Log | None = None
        self._lock: IO[str] | None = None
        self._last_record: dict[str, Any] = {}

    def __enter__(self) -> Recorder:
        return self

    def __exit__(self, *exception: object) -> None:
        if self.log:
            # After an error, the GPU may never deliver the last records.
            self.log.close()
        # Another run in this process, or the next part of this one, may use the folder.
        if self._lock:
            self._lock.close()

    def say(self, text: str, always: bool = False, file: IO[str] | None = None) -> None:
        """Print a line about the run once. Without `always`, it is part of the progress display."""
        if self._group.rank == 0 and (always or self._config.progress != "none"):
            print(printable(f"{self.folder}: {text}"), file=file, flush=True)

    def claim(self) -> None:
        """Let this process hold the run folder until the end of the `with` block."""
        self._lock = run_folder.claim(self.folder, configuration.nested(self._config))

    def open(self, done: int, step: int = 0, is_start: bool = True) -> None:
        """Open the records after this many epochs, and steps of the next one."""
        if self._group.rank == 0:
            self.log = Log(self._config, self._task, self.hyperparameters, self._steps, done, step, is_start)

    def take_over(self, done: int) -> None:
        """Keep the records from now on, if process 0, which has done so, has died."""
        if self._lock:
            # The lock of a dead process can outlast it, on NFS by minutes.
            run_folder.try_lock(self._lock)
        if self._group.rank or self.log:
            return
        # It may have died before it has written the last record.
        if len(records := read(path := self.folder / "metrics.jsonl")) == done - 1:
            write_records(path, [*records, finite(self._last_record)])
        self._lock = run_folder.lock(self.folder, is_own=True)
        self.open(done, is_start=False)

    def epoch(self, record: dict[str, Any]) -> None:
        """Keep the record of an epoch."""
        self._last_record = record
        if self.log:
            self.log.epoch(record)

    def flush(self) -> None:
        """Write the records of all steps so far, before a checkpoint counts them as logged."""
        if self.log:
            self.log.flush()

    def close(self) -> None:
        """Write the last records of the training, and remove the progress bar."""
        if self.log:
            self.log.flush()
            self.log.close()
