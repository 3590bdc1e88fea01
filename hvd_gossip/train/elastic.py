"""Runs whose number of ranks changes: the folders RUN, RUN-part2, RUN-part3, … belong to one number of ranks each."""

from __future__ import annotations

import dataclasses
import itertools
from pathlib import Path
from typing import Any

from hvd_gossip.train.checkpoint import complete_checkpoints
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.run_folder import CONFIG, read_config

__all__ = ["choose_part"]


def choose_part(config: TrainConfig, n: int) -> TrainConfig:
    """Return the configuration of the newest part of a run, or of a new one if that has another number of ranks.

    A new part starts from the mean of all replicas in the newest checkpoint, and keeps the epochs that are done.

    Args:
        config: names the folder of the first part.
        n: the number of ranks.

    Raises:
        ValueError: the name of the run folder is missing.
    """
    if config.run is None:
        raise ValueError("got elastic without run: name the run folder by --run")
    first = Path(config.run).expanduser()
    folders = (first.with_name(f"{first.name}-part{number}") for number in itertools.count(2))
    parts = list(itertools.takewhile(lambda part: (part / CONFIG).exists(), itertools.chain([first], folders)))
    if not parts:
        return config
    saved = read_config(parts[-1] / CONFIG)
    # Another number of ranks must not change the length of the run, as it would that of a fitted recipe.
    kept: dict[str, Any] = {name: saved.get(name) for name in ("epochs", "fit_recipe") if getattr(config, name) is None}
    config = dataclasses.replace(config, **kept)
    if saved.get("n") == n:
        origin = {name: saved[name] for name in ("init_from", "keep_epochs") if len(parts) > 1}
        return dataclasses.replace(config, run=str(parts[-1]), **origin)
    run = str(first.with_name(f"{first.name}-part{len(parts) + 1}"))
    if trained := [part for part in parts if complete_checkpoints(part / "checkpoints")]:
        return dataclasses.replace(config, run=run, init_from=str(trained[-1]), keep_epochs=True)
    return dataclasses.replace(config, run=run)
