"""TensorBoard events: curves, the dispersion of norms, and hyperparameters with the metric."""

from __future__ import annotations

import io
import time
from pathlib import Path
from typing import Any

import numpy as np
from tensorboard.compat.proto.event_pb2 import Event, SessionLog
from tensorboard.summary.writer.record_writer import RecordWriter
from torch.utils.tensorboard.summary import histogram, hparams, scalar, text

from hvd_gossip.algorithms.quantities import PREFIX
from hvd_gossip.tasks import Metric
from hvd_gossip.train.records.entries import other_scores
from hvd_gossip.utils.files import append

__all__ = ["Events"]

SCALARS = {
    "train_loss": "loss/training",
    "loss": "loss/test, averaged model",
    "consensus_distance": "replicas/consensus distance",
    "neighbors_per_step": "replicas/neighbors",
    "gain": "replicas/gain",
    "excess_loss": "replicas/excess loss",
    "delayed_part": "replicas/late steps",
    "effective_rate": "probes/effective rate",
    "noise": "probes/noise",
    "lr": "training/learning rate",
    "bytes_per_step": "cost/bytes of a step",
    "inter_node_bytes_per_step": "cost/bytes of a step between nodes",
    "seconds": "cost/seconds of an epoch",
    "compute_seconds_per_step": "cost/computation, seconds of a step",
    "communication_seconds_per_step": "cost/communication, seconds of a step",
    "wall_seconds": "cost/wall time, seconds of an epoch",
    "data_seconds": "cost/waiting for data, seconds of an epoch",
    "evaluation_seconds": "cost/evaluation, seconds of an epoch",
    "checkpoint_seconds": "cost/checkpoints, seconds of an epoch",
    "norms_seconds_per_step": "cost/norms, seconds of a step",
}
"""Entries of a record that become curves, where it has them, and what they are called."""
FLUSH_SECONDS = 10.0
BINS = np.concatenate([[0], np.geomspace(1e-6, 1e12, 437)])
"""Each is a tenth wider than the last. NumPy cannot fit bins to values that differ only by rounding."""


class EventFile:
    """A new file of events, after which TensorBoard drops the points of older files from `first` on.

    A `SummaryWriter` would write in a thread, in which a full disk ends in a traceback.
    """

    def __init__(self, folder: Path, first: int) -> None:
        # TensorBoard reads the files in the order of their names.
        self._path = folder / f"events.out.tfevents.{time.time():.6f}"
        self._pending = io.BytesIO()
        self._last_flush = time.monotonic()
        self.add(first, file_version="brain.Event:2")
        self.add(first, session_log=SessionLog(status=SessionLog.START))

    def add(self, step: int, **fields: Any) -> None:
        """Add an event, which is written within the next few seconds of events."""
        RecordWriter(self._pending).write(Event(wall_time=time.time(), step=step, **fields).SerializeToString())
        if time.monotonic() - self._last_flush > FLUSH_SECONDS:
            self.flush()

    def flush(self) -> None:
        """Write the events so far."""
        data = self._pending.getvalue()
        self._pending = io.BytesIO()
        self._last_flush = time.monotonic()
        if data:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            append(self._path, data)


class Events:
    """The TensorBoard events of a run, written while it goes on.

    Args:
        folder: the run folder.
        done: epochs already trained.
        steps: steps already taken.
        values: dotted names and values of the configuration.
        metric: what the task is judged by.
    """

    def __init__(self, folder: Path, done: int, steps: int, values: dict[str, Any], metric: Metric) -> None:
        self._epochs = EventFile(folder / "tensorboard", done + 1)
        # TensorBoard drops repeated points by their number, whatever their curve. Steps thus need their own folder.
        self._steps = EventFile(folder / "tensorboard" / "steps", steps + 1)
        self._has_steps = False
        ends = {"": "averaged model", "_mean": "mean of replicas", "_worst": "worst replica"}
        self._names = {f"{metric.name}{end}": f"{metric.name}/{what}" for end, what in ends.items()} | SCALARS
        if not done:
            plain = bool | int | float | str
            options = {name: value if isinstance(value, plain) else str(value) for name, value in values.items()}
            # The metric's column on the page of hyperparameters follows its curve.
            for summary in hparams(options, {f"{metric.name}/averaged model": 0.0}):
                self._epochs.add(0, summary=summary)
        self.flush()

    def step(self, record: dict[str, Any]) -> None:
        """Add the record of a step."""
        self._has_steps = True
        for name in record.keys() - {"step"}:
            self._steps.add(record["step"], summary=scalar(name, record[name]))

    def epoch(self, record: dict[str, Any]) -> None:
        """Write the record of an epoch."""
        curves = {tag: record[name] for name, tag in self._names.items() if name in record}
        curves |= {f"{name}/averaged model": value for name, value in other_scores(record).items()}
        curves |= {f"dispersion of parameter norms/{name}": x for name, x in record.get("dispersion", {}).items()}
        curves |= {name: value for name, value in record.items() if name.startswith(PREFIX)}
        summaries = [scalar(tag, value) for tag, value in curves.items()]
        for entry in record.get("failures", ()):
            note = f"Ranks {entry['ranks']} failed; {entry['left']} continued after {entry['seconds']:.2f} s."
            summaries.append(text("failures", note))
        for entry in record.get("replacements", ()):
            note = f"New ranks {entry['ranks']} joined after {entry['seconds']:.2f} s; the job has {entry['size']}."
            summaries.append(text("failures", note))
        for name, values in record.get("asynchrony", {}).items():
            if name != "staleness_classes":
                # PyTorch raises an error if no value falls into a bin.
                inside = np.clip(values, BINS[0], BINS[-1])
                summaries.append(histogram(f"pace of replicas/{name}", inside, BINS))
        for summary in summaries:
            self._epochs.add(record["epoch"], summary=summary)
        self.flush()

    def flush(self) -> None:
        """Write all events so far."""
        self._epochs.flush()
        if self._has_steps:
            self._steps.flush()
