"""The model that a finished run leaves: the mean of its replicas."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hvd_gossip.train.backends.base import Backend
from hvd_gossip.train.interruptions import StopCheck
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.process_group import ProcessGroup, from_first
from hvd_gossip.train.records import log
from hvd_gossip.train.records.entries import merged_entries
from hvd_gossip.train.records.merged import MERGED, describe_score, write_merged
from hvd_gossip.train.records.run_folder import checkpoints_of
from hvd_gossip.utils.terminal import printable, shell_path

__all__ = ["show_kept_model", "write_final_model"]


def show_kept_model(group: ProcessGroup, config: TrainConfig) -> None:
    """Print where the model of a run that had ended before is."""
    folder = Path(config.run or "")
    if group.rank:
        return
    if (folder / MERGED).exists():
        print(printable(f"model: {folder / MERGED}"), flush=True)
    elif config.merge is not False and checkpoints_of(folder):
        print(f"model: not written; use hvd-gossip export {shell_path(folder)}", flush=True)


def write_final_model(backend: Backend, config: TrainConfig, check: StopCheck) -> dict[str, Any]:
    """Write merged.pt and merged.json, say so, and return the record of the model. All processes call this.

    Raises:
        StoppedError: on all processes, if one has received a signal before BatchNorm was recalibrated.
    """
    assert config.run is not None and config.epochs is not None
    folder = Path(config.run)
    group = backend.group
    metric = backend.task.metric
    before = from_first(group, lambda: log.read(folder / "metrics.jsonl")[-1])
    if config.merge and f"{metric.name}_mean" not in before:
        before |= backend.test_results(config.epochs, check, each=True)

    def save() -> bool:
        if state:
            place = write_merged(folder / MERGED, state, record)
            if config.progress != "none":
                print(printable(describe_score(record, metric)))
            print(printable(place), flush=True)
        return bool(state)

    is_saved = False
    # Only process 0 gets the model, and it may die before it has saved it.
    while not is_saved:
        state, scores = backend.merge(config.epochs, check)
        record = merged_entries(metric, config.epochs, before, scores)
        is_saved = any(group.allgather(group.run_collectively(save)))
    return record
