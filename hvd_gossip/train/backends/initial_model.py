"""What a run starts with: the mean of the replicas of another run, whatever their number, graph, algorithm or task.

Tensors that this run's model has with the same name and shape are taken over, with the state of their optimizer where
both runs use the same kind. So are buffers that had this shape before they grew in training. All others start anew.
"""

from __future__ import annotations

import copy
import dataclasses
import warnings
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hvd_gossip import tasks
from hvd_gossip.algorithms.optimizer_state import has_standard_form, is_averaged
from hvd_gossip.migrations.runs import Conventions, lacks_frozen_parameters
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.user_module import explained
from hvd_gossip.train.backends.computation import store_channels_last
from hvd_gossip.train.backends.optimizer_layout import kind_of, layout_of
from hvd_gossip.train.backends.own_state import can_forget, load_own_state, optimizers_in
from hvd_gossip.train.backends.stored_mean import OptimizerState, StoredMean, read_mean
from hvd_gossip.train.backends.task_model import model_of
from hvd_gossip.train.config import folder_options
from hvd_gossip.train.optimizers import create_optimizer
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.own_recipe import parameters_of
from hvd_gossip.train.records import log, run_folder
from hvd_gossip.train.records.checkpoint import Position, read_files, read_manifest
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.batches import map_tensors
from hvd_gossip.utils.model_state import Snapshot
from hvd_gossip.utils.saved_state import encode_changes
from hvd_gossip.utils.torch_internals import own_buffers

__all__ = ["InitialState", "first_model", "install_optimizer_state", "load", "newest", "stored_decisions"]


class OwnState(NamedTuple):
    """The mean state of optimizers with a format of their own.

    Attributes:
        state_dict: The mean.
        groups: The names of the parameters in each of their groups.
        kept: The names of the tensors that the new model has taken over.
    """

    state_dict: dict[str, Any]
    groups: Sequence[Sequence[str | None]]
    kept: Collection[str]


class InitialState(NamedTuple):
    """What a run takes over besides the tensors of its model.

    Attributes:
        optimizer: the mean state of the optimizers.
        optimizer_kind: their `kind_of`. An optimizer of another kind starts anew.
        attributes: changes of the model as it was built, as `encode_changes` returns them: its buffers that have grown,
            and with `keep_epochs` the Python attributes of the first replica.
        own_state: the optimizers' whole state, if it has a format of its own.
    """

    optimizer: OptimizerState
    optimizer_kind: list[str] | None
    attributes: dict[str, Any]
    own_state: OwnState | None = None


def newest(run: Path) -> tuple[Position, Path]:
    """Return position and folder of the newest complete checkpoint of a run.

    Raises:
        ValueError: there is none; says why, and what to do.
    """
    if checkpoints := run_folder.checkpoints_of(run):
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


def stored_decisions(run: Path, graph: str) -> Any:
    """Return the state of a run's schedule in its newest checkpoint, or None if it had another kind of graph."""
    _, place = newest(run)
    stored_kind, _ = spec_string.parse(read_manifest(place)["config"]["graph"])
    kind, _ = spec_string.parse(graph)
    return next(read_files(place))["schedule"] if stored_kind == kind else None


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
    if not run_folder.checkpoints_of(Path(config.run or "")):
        raise ValueError(
            f"--keep_epochs leaves nothing to train: --epochs is {config.epochs}, and {config.init_from} has already "
            f"completed {done}. Set --epochs above {done}, or remove --keep_epochs to train all epochs again."
        )


def is_needed(config: TrainConfig) -> bool:
    """Return whether a run has to read the one that it starts from, which may have been deleted since."""
    if not config.init_from:
        return False
    own = run_folder.checkpoints_of(Path(config.run or ""))
    return not own or lacks_frozen_parameters(read_manifest(own[-1][1]))


@torch.no_grad()
def load(model: nn.Module, config: TrainConfig, task: Task) -> InitialState:
    """Make a model the mean of all replicas of a run: `x <- (1/n) sum_i x_i`, BatchNorm's statistics included.

    Counters are those of the first replica. Without `init_from`, or if the run is resumed, nothing is loaded.

    Args:
        model: of the new run; tensors that the other run lacks, or has in another shape, stay as they are.
        config: of the new run; `init_from` is the folder of the other one, on ranks or simulated.
        task: of the new run.

    Raises:
        ValueError: there is no checkpoint, it is damaged, most of the model is another one, or no epoch is left to
            train.
    """
    if not is_needed(config):
        return InitialState({}, None, {})
    run = Path(config.init_from or "").expanduser()
    position, place = newest(run)
    check_epochs_left(config, position.epoch)
    other = run_folder.read_options(run) if (run / run_folder.CONFIG).exists() else None
    mean = read_mean(place, lambda: stand_in(model, config, task, other))
    own = model.state_dict()
    kept = {name: value for name, value in mean.model.items() if name in own and fits(value, own[name])}
    grown = grown_buffers(model, mean)
    new = [name for name in own if name not in kept and name not in grown]
    if 2 * len(new) > len(own):
        raise ValueError(
            f"{place} contains a different model than {type(model).__name__}. Use the same --model as that run."
        )
    for name in stale_buffers(model, grown, new):
        kept.pop(name, None)
        grown.pop(name, None)
        new.append(name)
    if new:
        warnings.warn(
            f"{run} has no {', '.join(new)} of the same shape, so these tensors are newly initialized.", stacklevel=1
        )
    own.update(kept)
    model.load_state_dict(own)
    own_state = OwnState(mean.own_state, mean.parameter_groups, set(kept)) if mean.own_state else None
    # Early checkpoints of ranks have only the numbers of the parameters.
    lacks_names = mean.optimizer is None and own_state is None
    if lacks_names and other is not None and other.optimizer.name == (config.optimizer.name or "sgd"):
        warnings.warn(f"{run} does not name the parameters of its optimizer, whose state starts anew.", stacklevel=1)
    moments = {name: values for name, values in (mean.optimizer or {}).items() if name in kept}
    # Tensors have been averaged above.
    attributes = {path: value for path, value in mean.attributes.items() if not path.endswith("._buffers")}
    attributes = {path: value for path, value in attributes.items() if "._parameters" not in path}
    attributes = {path: value for path, value in attributes.items() if config.keep_epochs and not new}
    return InitialState(moments, optimizer_kind(mean, other), attributes | as_changes(model, grown), own_state)


def optimizer_kind(mean: StoredMean, other: TrainConfig | None) -> list[str] | None:
    """Return the kind of a stored run's optimizer, from its checkpoint or else from its options."""
    if mean.optimizer_kind or other is None:
        return mean.optimizer_kind
    return kind_of(create_optimizer(other.optimizer, [nn.Parameter(torch.empty(1, 1))], lr=1.0))


def buffers_of(model: nn.Module) -> dict[str, Tensor | None]:
    """Return the buffers by all their names, including those that are still None."""
    modules = model.named_modules(remove_duplicate=False)
    return {
        f"{path}.{key}".lstrip("."): value for path, module in modules for key, value in own_buffers(module).items()
    }


def grown_buffers(model: nn.Module, mean: StoredMean) -> dict[str, Tensor]:
    """Return the stored buffers that began as the model's own, and have got another shape in training."""
    grown = {}
    for name, buffer in buffers_of(model).items():
        began_alike = mean.first_shapes.get(name) == getattr(buffer, "shape", None)
        if name in mean.model and began_alike and not fits(mean.model[name], buffer):
            grown[name] = mean.model[name]
    return grown


def stale_buffers(model: nn.Module, grown: Collection[str], new: Collection[str]) -> list[str]:
    """Return the further buffers that start anew, because they have grown to fit a layer that starts anew.

    The other buffers of that layer go with them, such as the flag that has frozen the observer of an old head.
    """
    parameters = [name for name, _ in model.named_parameters(remove_duplicate=False)]
    layers = {name.rpartition(".")[0] for name in parameters}

    def layer_of(name: str) -> str:
        path = name.rpartition(".")[0]
        return path if path in layers or not path else layer_of(path)

    stale = {layer_of(name) for name in parameters if name in new} & set(map(layer_of, grown))
    names = {*model.state_dict(), *grown}
    return [name for name in buffers_of(model) if name in names and name not in new and layer_of(name) in stale]


def as_changes(model: nn.Module, buffers: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return new values of buffers as changes. Checkpoints compare a model with the shapes that it was built with."""
    if not buffers:
        return {}
    snapshot = Snapshot(model, model.parameters())
    device = next(model.parameters()).device
    for name, value in buffers.items():
        path, _, key = name.rpartition(".")
        own_buffers(model.get_submodule(path))[key] = value.to(device)
    return encode_changes(snapshot.restore(), snapshot)


def fits(value: Any, own: Any) -> bool:
    """Return whether an entry of a `state_dict` can take the place of the model's own."""
    return getattr(value, "shape", None) == getattr(own, "shape", None)


def stand_in(model: nn.Module, config: TrainConfig, task: Task, other: TrainConfig | None) -> nn.Module:
    """Return the model that another run began with. A task file is run only if it is that of the new run."""
    if other is None:
        return copy.deepcopy(model)
    if other.task != config.task and other.task in tasks.TASKS:
        task = tasks.load(other.task, other.data.folder, **folder_options(vars(other.data)))
        return first_model(other, task)
    kind = other.model if other.model in task.models else config.model
    return first_model(dataclasses.replace(other, task=config.task, model=kind), task)


def first_model(config: TrainConfig, task: Task) -> nn.Module:
    """Return the model that a stored run began with, which has its frozen parameters and its memory format."""
    with torch.random.fork_rng(devices=[]), warnings.catch_warnings():
        # The run has given them itself.
        warnings.simplefilter("ignore", UserWarning)
        model, _ = model_of(config, task, torch.device("cpu"), Conventions(seeds_user_code=False, fits_metric=False))
        if not all(parameter.requires_grad for parameter in model.parameters()):
            load(model, dataclasses.replace(config, keep_epochs=False), task)
    return store_channels_last(model) if config.channels_last else model


def install_optimizer_state(
    optimizer: torch.optim.Optimizer, named: Iterable[tuple[str, Tensor]], state: InitialState, is_stacked: bool = False
) -> None:
    """Give an optimizer the state of another run, if it is of the same kind.

    Args:
        optimizer: a new one.
        named: the model's parameters by name.
        state: what `load` has returned; parameters without one start anew.
        is_stacked: whether the optimizer serves several replicas, with parameters of shape `[rows, *shape]`.
    """
    if state.optimizer_kind != kind_of(optimizer):
        return
    named = list(named)
    if state.own_state and install_own_state(optimizer, named, state.own_state):
        return
    if state.own_state and not state.optimizer:
        warnings.warn(
            f"The state of {type(optimizer).__name__} starts anew: its state_dict has a format of its own, which "
            "cannot be matched with other parameters than those of the run in --init_from.",
            stacklevel=1,
        )
    elif state.optimizer and len(optimizers_in(optimizer)) > 1:
        load_by_name(optimizer, named, state.optimizer)
    else:
        assign_by_name(optimizer, named, state.optimizer, is_stacked)


def install_own_state(optimizer: torch.optim.Optimizer, named: Sequence[tuple[str, Tensor]], state: OwnState) -> bool:
    """Let an optimizer load a state in its own format, and return whether its parameters allow that."""
    groups = layout_of(optimizer, named).groups
    if list(map(len, groups)) != list(map(len, state.groups)):
        return False
    # A simulation has no names for frozen parameters.
    if any(new and old and new != old for new, old in zip(chain(*groups), chain(*state.groups), strict=True)):
        return False
    own = parameters_of(optimizer)
    forgotten = [parameter for name, parameter in named if parameter in own and name not in state.kept]
    if forgotten and not can_forget(optimizer, state.state_dict):
        return False
    with explained(f"{type(optimizer).__name__} cannot load the state of the run in --init_from"):
        load_own_state(optimizer, state.state_dict, forgotten)
    return True


def load_by_name(optimizer: torch.optim.Optimizer, named: Sequence[tuple[str, Tensor]], state: OptimizerState) -> None:
    """Give a state to a wrapper of other optimizers, whose own attribute `state` they may never read."""
    state_dict = optimizer.state_dict()
    if not has_standard_form(state_dict):
        raise ValueError(f"{type(optimizer).__name__} has changed its state_dict since the run in --init_from.")
    names = chain(*layout_of(optimizer, named).groups)
    numbers = [number for group in state_dict["param_groups"] for number in group["params"]]
    entries = {number: state[name] for number, name in zip(numbers, names, strict=True) if name in state}
    load_own_state(optimizer, {**state_dict, "state": entries}, forgotten=())


def assign_by_name(
    optimizer: torch.optim.Optimizer, named: Sequence[tuple[str, Tensor]], state: OptimizerState, is_stacked: bool
) -> None:
    """Write a copy of each parameter's entries into the optimizer's `state`."""
    own = parameters_of(optimizer)
    for name, parameter in named:
        shape = parameter.shape[1:] if is_stacked else parameter.shape
        for key, value in state.get(name, {}).items() if parameter in own else ():
            if isinstance(value, Tensor) and value.shape == shape and is_averaged(key, value, shape):
                # Optimizers keep their state in the memory format of its parameter.
                optimizer.state[parameter][key] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)
            else:
                optimizer.state[parameter][key] = map_tensors(partial(copy_for, parameter), value)


def copy_for(parameter: Tensor, value: Tensor) -> Tensor:
    """Return a copy of a tensor in an optimizer's state. Counters stay on the CPU."""
    return value.to(parameter.device if value.dim() else value.device, copy=True)
