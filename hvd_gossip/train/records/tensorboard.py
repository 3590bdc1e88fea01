"""TensorBoard events: curves, the dispersion of norms, plots of the graph, and hyper-parameters with the metric."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from torch.utils.tensorboard import SummaryWriter
from torch.utils.tensorboard.summary import hparams

from hvd_gossip.graphs.plots import topology_figure
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.tasks import Metric
from hvd_gossip.train.records.entries import other_scores
from hvd_gossip.utils.torch_internals import event_file_writer

__all__ = ["Events"]

SCALARS = {
    "train_loss": "loss/training",
    "loss": "loss/test, averaged model",
    "consensus_distance": "replicas/consensus distance",
    "neighbors_per_step": "replicas/neighbors",
    "group_size": "replicas/group size",
    "bits": "replicas/bits",
    "gain": "replicas/gain",
    "excess_loss": "replicas/excess loss",
    "delayed_part": "replicas/delayed averages",
    "effective_rate": "probes/effective rate",
    "noise": "probes/noise",
    "lr": "training/learning rate",
    "bytes_per_step": "cost/bytes of a step",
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
MAX_DRAWN_REPLICAS = 64
"""Larger graphs are not drawn."""
MAX_DRAWINGS = 32
"""A graph that changes is not drawn more often."""
SECONDS_BEFORE_DRAWING = 60.0
"""Shorter runs have no drawing, because importing matplotlib for it takes a second or two."""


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
        self._writer = SummaryWriter(str(folder / "tensorboard"), purge_step=done + 1 if done else None)
        # TensorBoard drops repeated points by their number, whatever their curve. Steps thus need their own folder.
        self._new_step_writer = partial(SummaryWriter, str(folder / "tensorboard" / "steps"), purge_step=steps + 1)
        self._step_writer: SummaryWriter | None = None
        ends = {"": "averaged model", "_mean": "mean of replicas", "_worst": "worst replica"}
        self._names = {f"{metric.name}{end}": f"{metric.name}/{what}" for end, what in ends.items()} | SCALARS
        self._edges: Any = None
        self._drawings, self._start = 0, time.monotonic()
        if not done:
            self._parameters(values, f"{metric.name}/averaged model")

    def _parameters(self, values: dict[str, Any], metric: str) -> None:
        """Write the options for the page of hyper-parameters; the metric's column follows its curve."""
        plain = bool | int | float | str
        options = {name: value if isinstance(value, plain) else str(value) for name, value in values.items()}
        writer = event_file_writer(self._writer)
        for summary in hparams(options, {metric: 0.0}):
            writer.add_summary(summary)

    def step(self, record: dict[str, Any]) -> None:
        """Write the record of a step."""
        self._step_writer = self._step_writer or self._new_step_writer(flush_secs=10)
        for name in record.keys() - {"step"}:
            self._step_writer.add_scalar(name, record[name], record["step"])

    def epoch(self, record: dict[str, Any], topology: Topology | None) -> None:
        """Write the record of an epoch, and the graph in it."""
        epoch = record["epoch"]
        for name, tag in self._names.items():
            if name in record:
                self._writer.add_scalar(tag, record[name], epoch)
        for name, value in other_scores(record).items():
            self._writer.add_scalar(f"{name}/averaged model", value, epoch)
        for name, value in record.get("dispersion", {}).items():
            self._writer.add_scalar(f"dispersion of parameter norms/{name}", value, epoch)
        for failure in record.get("failures", ()):
            text = f"Ranks {failure['ranks']} failed; {failure['left']} continued after {failure['seconds']:.2f} s."
            self._writer.add_text("failures", text, epoch)
        for entry in record.get("replacements", ()):
            text = (
                f"New ranks {entry['ranks']} joined after {entry['seconds']:.2f} s, bringing the job back to "
                f"{entry['size']}."
            )
            self._writer.add_text("failures", text, epoch)
        for name, values in record.get("asynchrony", {}).items():
            if name != "staleness_classes":
                self._writer.add_histogram(f"pace of replicas/{name}", np.array(values, np.float64), epoch)
        if topology is not None:
            self._draw(topology, epoch)
        self._writer.flush()

    def _draw(self, topology: Topology, epoch: int) -> None:
        """Draw the graph, where it has changed and can be drawn, and the run lasts."""
        if time.monotonic() - self._start < SECONDS_BEFORE_DRAWING:
            return
        if topology.n > MAX_DRAWN_REPLICAS or self._drawings == MAX_DRAWINGS or topology.edge_key == self._edges:
            return
        self._edges, self._drawings = topology.edge_key, self._drawings + 1
        try:
            figure = topology_figure(topology)
        except ValueError:
            # Without matplotlib there are curves only.
            self._drawings = MAX_DRAWINGS
            return
        self._writer.add_figure("graph", figure, epoch, close=False)

    def close(self) -> None:
        """Close the files."""
        self._writer.close()
        if self._step_writer:
            self._step_writer.close()
