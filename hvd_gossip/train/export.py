"""The averaged model of a stored run, computed by one process whatever the number of its replicas."""

from __future__ import annotations

import dataclasses
import warnings
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import nn

from hvd_gossip import tasks
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.user_module import explained
from hvd_gossip.train import config as configuration, setup
from hvd_gossip.train.backends import device as devices, initial_model
from hvd_gossip.train.backends.computation import Computation
from hvd_gossip.train.backends.evaluation import Evaluator
from hvd_gossip.train.backends.loading import BatchReader, Loader, loader_options
from hvd_gossip.train.backends.optimizer_layout import kind_of
from hvd_gossip.train.backends.shards import Shards
from hvd_gossip.train.backends.stored_mean import StoredMean, read_mean
from hvd_gossip.train.backends.task_model import build_model, warn_of_lost_state
from hvd_gossip.train.interruptions import StopCheck
from hvd_gossip.train.optimizers import has_modes
from hvd_gossip.train.options import OWN, TrainConfig
from hvd_gossip.train.own_recipe import local_optimizer
from hvd_gossip.train.process_group import SingleProcess
from hvd_gossip.train.records import log, run_folder
from hvd_gossip.train.records.checkpoint import Position
from hvd_gossip.train.records.data_record import check_same_data, edited_files
from hvd_gossip.train.records.entries import merged_entries
from hvd_gossip.train.records.merged import MERGED, describe_score, is_current, portable_state, write_merged
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils.model_state import Snapshot, apply
from hvd_gossip.utils.saved_state import decode_changes
from hvd_gossip.utils.terminal import printable

__all__ = ["export"]


def export(run: Path, out: Path | None = None, task: str | None = None, data_folder: str | None = None) -> Path:
    """Write the mean of the replicas in a run's newest checkpoint, print its score, and return its file.

    Args:
        run: the run folder. Of an elastic run, the last part with a checkpoint is used.
        out: the file (default: merged.pt in the run folder, or a name with the epoch if the run is not finished).
        task: the task file, if it has moved.
        data_folder: the folder of the data, if it has moved.

    Raises:
        ValueError: the run has no checkpoint, or the checkpoint is damaged.
    """
    if out is not None and (out.is_dir() or out.suffix == ".json" or not out.parent.is_dir()):
        raise ValueError(f"--out must be a file such as model.pt in a folder that exists, but got {out}.")
    if not (run / run_folder.CONFIG).exists():
        raise ValueError(f"{run} is not a run folder: it has no {run_folder.CONFIG}.")
    trained = [part for part in run_folder.parts_of(run) if run_folder.checkpoints_of(part)]
    if not trained:
        return copy_kept_model(run_folder.parts_of(run)[-1], out)
    run = trained[-1]
    position, place = run_folder.checkpoints_of(run)[-1]
    config = stored_config(run, task, data_folder)
    load_task = cache(lambda: setup.load_task(config, config.n or 1))
    mean = read_mean(place, lambda: initial_model.first_model(config, load_task()))
    is_finished = position.epoch >= (config.epochs or 0)
    record: dict[str, Any] = {"epoch": position.epoch}
    advice = " If the run's task or data is elsewhere, pass --task or --data.folder."
    try:
        if edited := edited_files(run, load_task().files):
            advice = " To get both, pass a copy of the old task file with --task."
            raise ValueError(f"{', '.join(edited)} has changed since the run was trained.")
        state, record, score = evaluate(config, load_task(), mean, position)
        print(printable(score))
    except ValueError as error:
        if is_finished and is_current(run / MERGED, position.epoch):
            print(printable(f"using the model that the run has saved: {error}"))
            return copy_kept_model(run, out)
        if mean.has_modes:
            raise ValueError(
                f"{run} can only be exported with its task, whose optimizer computes the final weights: "
                f"{str(error).rstrip('.')}.{advice}"
            ) from error
        warnings.warn(
            "The model is exported without a score, and with averaged instead of recomputed BatchNorm statistics: "
            f"{str(error).rstrip('.')}.{advice}",
            stacklevel=1,
        )
        state = portable_state(mean.model)
    path = out or run / (MERGED if is_finished else f"merged_{position.folder}.pt")
    if not is_finished:
        print(printable(f"{run} is not finished: this is its model after {position.describe(config.epochs or 0)}"))
    print(printable(write_merged(path, state, record)))
    return path


def copy_kept_model(run: Path, out: Path | None) -> Path:
    """Return the model that a run has saved itself, after copying it to `out`."""
    if not (kept := run / MERGED).exists():
        raise ValueError(f"{run} has neither a checkpoint nor {MERGED}. Resume it, or train again and keep either.")
    if out is None or out.resolve() == kept.resolve():
        print(printable(f"model: {kept}"))
        return kept
    print(printable(f"{write_merged(out, kept, {})} (a copy of {kept})"))
    return out


def stored_config(run: Path, task: str | None, data_folder: str | None) -> TrainConfig:
    """Return the options of a run, with the places of its task and its data."""
    config = run_folder.read_options(run)
    if task is not None and not (tasks.is_user_task(task) and tasks.is_user_task(config.task)):
        raise ValueError(f"--task gives the new path of a task file, but got {task} for a run of {config.task}.")
    data = dataclasses.replace(config.data, folder=data_folder or config.data.folder)
    return dataclasses.replace(config, run=str(run), task=task or config.task, data=data)


def evaluate(
    config: TrainConfig, task: Task, mean: StoredMean, position: Position
) -> tuple[dict[str, Any], dict[str, Any], str]:
    """Recompute BatchNorm's statistics as the end of a run does. Return the state, its record and its score."""
    device = devices.choose("auto", 0, 1)
    parts = parts_for_one_process(config, task)
    model, parts = build_model(parts, device, devices.capability(device))
    load_whole(model, mean, device)
    if config.optimizer.name == OWN:
        take_evaluation_weights(config, parts.task, model, mean)
    replicas = len(mean.augmentation)
    computation = Computation(parts, model, device, parts.config.precision or "fp32")
    reader = BatchReader.of(parts, computation.channels_last)
    loader = Loader(reader, loader_options(0, config.seed, 0))
    shards = Shards(parts, loader, device, replicas, range(replicas))
    shards.set_random_states(mean.augmentation)
    evaluator = Evaluator(parts, loader, shards, computation, device)
    scores = evaluator.merge(model, position.epoch, StopCheck(SingleProcess()))
    if mean.attributes:
        warn_of_lost_state(parts, model, device)
    records = log.read(Path(config.run or "") / "metrics.jsonl")[position.epoch - 1 : position.epoch]
    last = records[0] if records and not position.step else {}
    metric = parts.task.metric
    record = merged_entries(metric, position.epoch, last, scores)
    return portable_state(model.state_dict()), record, describe_score(record, metric)


def parts_for_one_process(config: TrainConfig, task: Task) -> Setup:
    """Return the data of a run. Its graph is not needed, and may have come from a file or an extension that is gone."""
    kind = "adpsgd" if config.algorithm.partition(":")[0] in ("adpsgd", "a2cid2") else "dpsgd"
    kept = ("task", "model", "seed", "epochs", "n", "run", "channels_last", "precision", *configuration.RECIPE_RULES)
    data = dataclasses.replace(config.data, sharding="static")
    plain = TrainConfig(algorithm=kind, graph="ring", data=data, **{name: getattr(config, name) for name in kept})
    with warnings.catch_warnings():
        # These would be about training.
        warnings.simplefilter("ignore", UserWarning)
        parts = setup.build(dataclasses.replace(plain, compile=False), config.n or 1, task)
    check_same_data(Path(config.run or ""), parts.task)
    return parts


def take_evaluation_weights(config: TrainConfig, task: Task, model: nn.Module, mean: StoredMean) -> None:
    """Let a task's optimizer switch the model's weights, if it has modes."""
    assert config.lr.base
    optimizer: Any = local_optimizer(config, task, model, config.lr.base)
    if not has_modes(optimizer):
        return
    if mean.own_state:
        with explained("its optimizer cannot load the mean of its states"):
            optimizer.load_state_dict(mean.own_state)
    elif mean.optimizer is None:
        raise ValueError("the state of its optimizer cannot be averaged.")
    else:
        state = initial_model.InitialState(mean.optimizer, kind_of(optimizer), {})
        initial_model.install_optimizer_state(optimizer, model.named_parameters(), state)
        for group, saved in zip(optimizer.param_groups, mean.optimizer_groups, strict=True):
            group.update(saved, params=group["params"])
    optimizer.eval()


def load_whole(model: nn.Module, mean: StoredMean, device: torch.device) -> None:
    """Load a mean that has all tensors of a model, and no others."""
    apply(decode_changes(mean.attributes, Snapshot(model, model.parameters()), device))
    try:
        model.load_state_dict(mean.model)
    except RuntimeError as error:
        raise ValueError(f"it does not fit the task's model ({' '.join(str(error).split())[:300]})") from error
