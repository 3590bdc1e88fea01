"""Where the wall time of an epoch goes, and which option helps if too little of it is training."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.process_group import ProcessGroup

__all__ = ["Seconds", "TimeHints", "describe_time", "time_entries"]

PARTS = {"data_seconds": "data loading", "evaluation_seconds": "evaluation", "checkpoint_seconds": "checkpointing"}
SHOWN_SHARE = 0.02
HINTED_SHARE = 1 / 3
HINTED_SECONDS = 3.0
"""A part that has taken less in the whole run is not worth a hint."""


class Seconds:
    """Adds up the time that is spent inside its `with` blocks."""

    def __init__(self) -> None:
        self._total = 0.0

    def __enter__(self) -> None:
        self._begin = time.perf_counter()

    def __exit__(self, *exception: object) -> None:
        self._total += time.perf_counter() - self._begin

    def reset(self) -> float:
        """Return the seconds since the last call."""
        total = self._total
        self._total = 0.0
        return total


def time_entries(group: ProcessGroup, wall: float, evaluation: float, saving: float) -> dict[str, float]:
    """Return the most seconds that any process has spent on an epoch and on its parts; all processes call it."""
    walls, evaluations, savings = zip(*group.allgather((wall, evaluation, saving)), strict=True)
    return {"wall_seconds": max(walls), "evaluation_seconds": max(evaluations), "checkpoint_seconds": max(savings)}


def describe_time(record: Mapping[str, Any]) -> str:
    """Return the wall time of an epoch, with its larger parts other than training.

    Example:
        >>> describe_time({"seconds": 21.7, "wall_seconds": 104.0, "evaluation_seconds": 82.0, "data_seconds": 0.2})
        '104.0 s (evaluation 82.0 s)'
    """
    wall = record.get("wall_seconds", record["seconds"])
    least = max(0.1, SHOWN_SHARE * wall)
    parts = ", ".join(f"{name} {record[key]:.1f} s" for key, name in PARTS.items() if record.get(key, 0) >= least)
    return f"{wall:.1f} s ({parts})" if parts else f"{wall:.1f} s"


class TimeHints:
    """Gives one hint for each part that takes over a third of a job's time.

    Args:
        config: of the run.
        workers: the number of data loader workers of this process.
    """

    def __init__(self, config: TrainConfig, workers: int) -> None:
        self._config = config
        self._workers = workers
        self._wall = 0.0
        self._totals = dict.fromkeys(PARTS, 0.0)

    def after(self, record: Mapping[str, Any]) -> str | None:
        """Add the times of an epoch, and return a hint if one is due."""
        self._wall += record["wall_seconds"]
        for key in self._totals:
            self._totals[key] += record[key]
        key = max(self._totals, key=self._totals.__getitem__, default="")
        if self._totals.get(key, 0) <= max(HINTED_SECONDS, HINTED_SHARE * self._wall):
            return None
        share = self._totals.pop(key) / self._wall
        return f"hint: {PARTS[key]} takes {100 * share:.0f} % of the time. {self._remedy(key)}."

    def _remedy(self, key: str) -> str:
        config = self._config
        if key == "data_seconds":
            return f"Raise --data.workers (now {self._workers}), and give each rank a core for each worker"
        if key == "checkpoint_seconds":
            within = f" and --checkpoint_every (now {config.checkpoint_every})" if config.checkpoint_every else ""
            return f"Raise --checkpoint_gap (now {config.checkpoint_gap or 0:g} minutes){within}"
        less_often = f"--evaluate_every (now {config.evaluate_every})"
        if config.evaluate == "averaged":
            return f"Raise {less_often}"
        cheaper = "sample" if config.evaluate == "all" and config.n != 1 else "averaged"
        return f"Use --evaluate {cheaper}, or raise {less_often}"
