"""What a run starts with: the mean of the replicas of another run, whatever their number, graph, algorithm or task.

Tensors that this run's model has with the same name and shape are taken over, with the state of their optimizer where
both runs use the same one. All others start anew.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip import tasks
from hvd_gossip.algorithms.optimizer_state import ReplicaMean, is_averaged
from hvd_gossip.mixing.dtypes import is_inexact
from hvd_gossip.sim import Stack
from hvd_gossip.train.backends.computation import store_channels_last
from hvd_gossip.train.config import folder_options
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records import log, run_folder
from hvd_gossip.train.records.checkpoint import Position, complete_checkpoints, read_files

__all__ = ["install_optimizer_state", "load", "mean_optimizer_state", "newest"]

OptimizerState = dict[str, dict[str, Tensor]]
"""The tensors of an optimizer's state by name, for each parameter by name."""


def newest(run: Path) -> tuple[Position, Path]:
    """Return position and folder of the newest complete checkpoint of a run.

    Raises:
        ValueError: there is none; says why, and what to do.
    """
    if checkpoints := complete_checkpoints(run / "checkpoints"):
        return checkpoints[-1]
    if not (run / run_folder.CONFIG).exists():
        what = "is not a run folder" if run.is_dir() else "is a file" if run.exists() else "does not exist"
        around = [folder for folder in run.parents if run.exists() and (folder / run_folder.CONFIG).exists()]
        example = f", such as {around[0]}" if around else ""
        raise ValueError(f"--init_from {run} {what}. Expected a folder written by hvd-gossip train{example}.")
    if any("diverged" in record for record in log.read(run / "metrics.jsonl")[-1:]):
        raise ValueError(
            f"--init_from {run} diverged before its first checkpoint. Retrain it in a new folder with a lower "
            "--lr.base, or choose another run."
        )
    raise ValueError(
        f"--init_from {run} has no complete checkpoint yet. Resume it with its original command, or choose another run."
    )


def check_epochs_left(config: TrainConfig, done: int) -> None:
    """Check that a new run, which keeps the epochs of another one, has epochs of its own to train.

    Args:
        config: of the new run.
        done: epochs of the other one.

    Raises:
        ValueError: it has none.
    """
    # Part after part of an elastic run may be started; the last ones find all epochs done.
    if not config.keep_epochs or config.elastic or done < (config.epochs or 0):
        return
    if not complete_checkpoints(Path(config.run or "") / "checkpoints"):
        raise ValueError(
            f"--keep_epochs leaves nothing to train: --epochs is {config.epochs}, and {config.init_from} has already "
            f"completed {done}. Set --epochs above {done}, or remove --keep_epochs to train all epochs again."
        )


@torch.no_grad()
def load(model: nn.Module, config: TrainConfig) -> OptimizerState:
    """Make a model the mean of all replicas of a run: `x <- (1/n) sum_i x_i`, BatchNorm's statistics included.

    Counters are those of the first replica.

    Args:
        model: of the new run; tensors that the other run lacks, or has in another shape, stay as they are.
        config: of the new run; `init_from` is the folder of the other one, on ranks or simulated.

    Returns:
        The mean state of the optimizers, by parameter; nothing where the other run had another optimizer.

    Raises:
        ValueError: there is no checkpoint, it is damaged, most of the model is another one, or no epoch is left to
            train.
    """
    run = Path(config.init_from or "").expanduser()
    (position, place), own = newest(run), model.state_dict()
    check_epochs_left(config, position.epoch)
    saved = run_folder.read_config(run / run_folder.CONFIG) if (run / run_folder.CONFIG).exists() else {}
    other = build_other(model, saved, config)
    if saved.get("channels_last") or config.channels_last:
        # A simulation stores flat buffers, in which the order of the values follows the memory format.
        other = store_channels_last(copy.deepcopy(other), bool(saved.get("channels_last")))
    means, state = mean_tensors(other, place)
    kept = {name: value.to(own[name].dtype) for name, value in means.items() if fits(value, own.get(name))}
    new = [name for name in own if name not in kept]
    if 2 * len(new) > len(own):
        raise ValueError(
            f"{place} contains a different model than {type(model).__name__}. Use the same --model as that run."
        )
    if new:
        warnings.warn(
            f"{run} has no {', '.join(new)} of the same shape, so these tensors are newly initialized.", stacklevel=2
        )
    model.load_state_dict({**own, **kept})
    is_same_kind = saved.get("optimizer", {}).get("name") == (config.optimizer.name or "sgd")
    return {name: values for name, values in state.items() if name in kept} if is_same_kind else {}


def fits(value: Tensor, own: Tensor | None) -> bool:
    """Return whether a tensor can take the place of one of the model."""
    return own is not None and own.shape == value.shape


def build_other(model: nn.Module, saved: Mapping[str, Any], config: TrainConfig) -> nn.Module:
    """Return a model of the kind that the other run has trained; a user's own task must be that of the new run."""
    name, kind = saved.get("task", config.task), saved.get("model", config.model)
    if (name, kind) == (config.task, config.model) or name not in tasks.TASKS:
        return model
    data = saved.get("data", {})
    return copy.deepcopy(tasks.load(name, data.get("folder"), **folder_options(data)).models[kind]())


def mean_tensors(model: nn.Module, place: Path) -> tuple[dict[str, Tensor], OptimizerState]:
    """Return the mean of all replicas in a checkpoint, and that of their optimizers' state."""
    first: dict[str, Tensor] = {}
    means: dict[str, ReplicaMean] = {}

    def add_replicas() -> Iterator[dict[str, Any]]:
        """Yield the states of the optimizers one by one, since those of a large job do not fit in memory together."""
        for state, optimizers in replicas(model, place):
            if not first:
                first.update(state)
                means.update({name: ReplicaMean(value) for name, value in state.items() if is_inexact(value)})
            for name, mean in means.items():
                mean.add(state[name])
            yield from optimizers

    optimizer_state = mean_optimizer_state(model, add_replicas())
    return first | {name: mean.result() for name, mean in means.items()}, optimizer_state


def replicas(model: nn.Module, place: Path) -> Iterator[tuple[Mapping[str, Tensor], list[dict[str, Any]]]]:
    """Yield the tensors of each replica in a checkpoint, with the states of optimizers that are read along."""
    for state in read_files(place):
        saved: dict[str, Any] = state["replicas"]
        if "model" in saved:
            yield saved["model"], [saved["optimizer"]]
            continue
        stacked = saved["events"]["simulator"] if "events" in saved else saved["simulator"]
        stack = Stack(model, len(stacked["parameters"][0]))
        stack.load_state_dict(stacked)
        for index in range(stack.n):
            yield stack.replica(index).state_dict(), [] if index else stacked["optimizers"]


def mean_optimizer_state(model: nn.Module, states: Iterable[Mapping[str, Any]]) -> OptimizerState:
    """Return the mean state of the optimizers of all replicas, by the rule of `is_averaged`.

    Args:
        model: names the parameters, in the order of the optimizers.
        states: what `state_dict` of each optimizer has returned; one may serve several replicas, `[rows, *shape]`.
    """
    named = list(model.named_parameters())
    result: OptimizerState = {}
    means: dict[tuple[str, str], ReplicaMean] = {}
    is_other_model = False
    for state in states:
        # The optimizer of a rank holds frozen parameters too, that of the simulator does not.
        has_all = sum(len(group["params"]) for group in state["param_groups"]) == len(named)
        parameters = [(name, value.shape) for name, value in named if has_all or value.requires_grad]
        for index, entries in state["state"].items():
            if index >= len(parameters):
                is_other_model = True
                break
            name, shape = parameters[index]
            for key, value in entries.items():
                for row in rows_of(value, shape):
                    result.setdefault(name, {}).setdefault(key, row)
                    if is_averaged(key, row, shape):
                        if (name, key) not in means:
                            means[name, key] = ReplicaMean(row)
                        means[name, key].add(row)
    for (name, key), mean in means.items():
        result[name][key] = mean.result()
    return {} if is_other_model else result


def rows_of(value: Any, shape: torch.Size) -> Sequence[Tensor]:
    """Return the tensor of each replica in an entry of the state of a parameter with this shape."""
    if not isinstance(value, Tensor):
        return []
    return value.unbind() if value.dim() > len(shape) else [value]


def install_optimizer_state(
    optimizer: torch.optim.Optimizer, named: Iterable[tuple[str, Tensor]], state: OptimizerState
) -> None:
    """Give an optimizer a state.

    Args:
        optimizer: a new one.
        named: its parameters by name, `[rows, *shape]` where it serves several replicas.
        state: what `load` has returned; parameters without one start anew.
    """
    for name, parameter in named:
        for key, value in state.get(name, {}).items():
            full = value.expand(parameter.shape) if 0 < value.dim() < parameter.dim() else value
            if value.dim() and full.shape == parameter.shape:
                # Optimizers keep their state in the memory format of its parameter.
                optimizer.state[parameter][key] = torch.empty_like(parameter, dtype=full.dtype).copy_(full)
            else:
                optimizer.state[parameter][key] = (full.to(parameter.device) if value.dim() else full).clone()
