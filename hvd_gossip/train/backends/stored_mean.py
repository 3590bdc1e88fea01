"""The mean of the replicas in a checkpoint, by the names of their tensors. One process reads it, file by file."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hvd_gossip.algorithms.optimizer_state import ReplicaMean, has_standard_form, is_averaged
from hvd_gossip.migrations.states import unnamed_parameters
from hvd_gossip.mixing.dtypes import is_inexact
from hvd_gossip.sim import Stack
from hvd_gossip.sim.saved_replicas import saved_replicas
from hvd_gossip.sim.stack import shapes_of
from hvd_gossip.train import norms
from hvd_gossip.train.backends.optimizer_layout import OptimizerLayout
from hvd_gossip.train.backends.own_state import OwnStateMean, has_own_format
from hvd_gossip.train.records.checkpoint import read_files

__all__ = ["OptimizerState", "StoredMean", "read_mean"]

OptimizerState = dict[str, dict[str, Any]]
"""The entries of an optimizer's state by name, for each parameter by name."""
Shapes = Mapping[str, Sequence[int]]


class StoredMean(NamedTuple):
    """The mean of the replicas in a checkpoint.

    Attributes:
        model: a `state_dict`. Integers and other values without a mean are those of the first replica.
        optimizer: the mean state of the optimizers, or None if it cannot be told which parameters it belongs to.
        attributes: the changed Python attributes of the first replica, as `encode_changes` returns them.
        augmentation: the state of each replica's generator.
        first_shapes: those in the `state_dict` of the model as it was built, before any buffer has grown.
        optimizer_kind: the result of `kind_of`, if the checkpoint has it.
        optimizer_groups: the parameter groups of one of the optimizers.
        own_state: the mean of the optimizers' state dicts, if these have a format of their own.
        parameter_groups: the names of the optimizer's parameters in each group, as in `OptimizerLayout`.
        has_modes: whether `model` has only the weights for training, from which the optimizer derives others.
    """

    model: dict[str, Any]
    optimizer: OptimizerState | None
    attributes: dict[str, Any]
    augmentation: list[Tensor]
    first_shapes: Shapes
    optimizer_kind: list[str]
    optimizer_groups: list[dict[str, Any]]
    own_state: dict[str, Any] | None
    parameter_groups: list[list[str | None]]
    has_modes: bool


class Part(NamedTuple):
    """What one file of a checkpoint holds.

    Attributes:
        models: returns the `state_dict` of each replica but those with the given indices. All after the first may
            leave out what they share.
        optimizers: their states. One may serve several replicas, with tensors of shape `[rows, *shape]`.
        parameters: the shapes of an optimizer's parameters by name, in the order of their numbers, or None if they are
            unknown.
        is_stacked: whether an optimizer may serve several replicas.
    """

    models: Callable[[Collection[int]], Iterable[Mapping[str, Any]]]
    optimizers: Sequence[Mapping[str, Any]]
    parameters: Shapes | None
    is_stacked: bool
    attributes: dict[str, Any]
    augmentation: list[Tensor]
    first_shapes: Shapes


class Means:
    """Averages named values that are added replica by replica, since those of a large job do not fit in memory."""

    def __init__(self) -> None:
        self._first: dict[Any, Any] = {}
        self._means: dict[Any, ReplicaMean] = {}

    def add(self, name: Any, value: Any, is_mean: bool) -> None:
        """Add the value of one replica. Without `is_mean`, that of the first one counts."""
        first = self._first.setdefault(name, value)
        if not is_mean:
            return
        if value.shape != first.shape:
            raise ValueError(f"{name!r} cannot be averaged, because its shape differs between the replicas.")
        if name not in self._means:
            self._means[name] = ReplicaMean(value)
        self._means[name].add(value)

    def result(self) -> dict[Any, Any]:
        """Return all values."""
        return self._first | {name: mean.result() for name, mean in self._means.items()}


def read_mean(place: Path, rebuild: Callable[[], nn.Module]) -> StoredMean:
    """Return the mean of a checkpoint's scored replicas, `x = (1/n) sum_i x_i`, and that of their optimizers' states.

    Args:
        place: the checkpoint.
        rebuild: returns the model that the run began with. Only simulations of formats 1 and 2 need it.

    Raises:
        ValueError: the checkpoint is damaged, or is such a simulation and does not fit that model.
    """
    model = Means()
    moments = Means()
    own_state = OwnStateMean()
    attributes = []
    augmentation: list[Tensor] = []
    has_names = True
    for state in read_files(place):
        saved = state["replicas"]
        layout = OptimizerLayout(*state["optimizer_layout"])
        if "model" in saved:
            part = part_of_rank(saved, place, layout)
        else:
            part = part_of_simulation(saved, place, layout, rebuild)
        # Indices within this part.
        unscored = {index - len(augmentation) for index in state.get("unscored", ())}
        for replica in part.models(unscored):
            for name, value in replica.items():
                model.add(name, value, isinstance(value, Tensor) and is_inexact(value))
        has_names &= part.parameters is not None and all(map(has_standard_form, part.optimizers))
        first = 0
        for optimizer in part.optimizers if has_names else ():
            skipped = {index - first for index in unscored}
            first += add_optimizer(moments, optimizer, part.parameters or {}, part.is_stacked, skipped)
        for index, optimizer in enumerate(part.optimizers):
            if has_own_format(optimizer) and part.parameters and not part.is_stacked and index not in unscored:
                own_state.add(optimizer, part.parameters.values())
        attributes.append(part.attributes)
        augmentation += part.augmentation
    optimizer_state = by_parameter(moments) if has_names else None
    groups = list(part.optimizers[0].get("param_groups", ()))
    return StoredMean(
        model.result(),
        optimizer_state,
        attributes[0],
        augmentation,
        part.first_shapes,
        layout.kind,
        groups,
        own_state.result(),
        layout.groups,
        layout.has_modes,
    )


def by_parameter(moments: Means) -> OptimizerState:
    """Return the mean of the states that `add_optimizer` has added."""
    state: OptimizerState = {}
    for (name, key), value in moments.result().items():
        state.setdefault(name, {})[key] = value
    return state


def add_optimizer(
    moments: Means, state: Mapping[str, Any], parameters: Shapes, is_stacked: bool, skipped: Collection[int] = ()
) -> int:
    """Add the state of an optimizer's parameters by the rule of `is_averaged`, apart from some of its replicas.

    Returns:
        The number of replicas that the optimizer serves.
    """
    count = 1
    for index, (name, shape) in enumerate(parameters.items()):
        for key, value in state["state"].get(index, {}).items():
            if not isinstance(value, Tensor):
                moments.add((name, key), value, is_mean=False)
                continue
            has_rows = is_stacked and value.dim() > len(shape)
            rows = value.unbind() if has_rows else [value]
            count = max(count, len(rows))
            for number, row in enumerate(rows):
                # A stacked optimizer has one step count for all its replicas.
                if number not in skipped or (is_stacked and not has_rows):
                    moments.add((name, key), row, is_averaged(key, row, torch.Size(shape)))
    return count


def part_of_rank(saved: Mapping[str, Any], place: Path, layout: OptimizerLayout) -> Part:
    """Return what a rank has saved."""
    parameters = saved["parameters"] or unnamed_parameters(saved, recorded_names(place))
    if layout.groups and parameters:
        parameters = {name: parameters[name] for group in layout.groups for name in group if name}
    return Part(
        models=lambda skipped: [] if 0 in skipped else [saved["model"]],
        optimizers=[saved["optimizer"]],
        parameters=parameters,
        is_stacked=False,
        attributes=saved["attributes"],
        augmentation=[saved["augmentation"]],
        first_shapes=saved["shapes"],
    )


def recorded_names(place: Path) -> list[str] | None:
    """Return the names of the optimizer's parameters from the norms that the run has recorded, if it still has any."""
    for path in sorted((place.parents[1] / "norms").glob("epoch_*.h5")):
        with contextlib.suppress(ValueError):
            return list(norms.read_file(path).names)
    return None


def part_of_simulation(
    saved: Mapping[str, Any], place: Path, layout: OptimizerLayout, rebuild: Callable[[], nn.Module]
) -> Part:
    """Return what a simulation has saved. Its optimizers number the parameters in the model's order."""
    stacked = saved["events"]["simulator"] if "events" in saved else saved["simulator"]
    if "layout" not in stacked:
        stacked = stacked | named_stack(stacked, place, rebuild())
    return Part(
        models=partial(without_repetitions, stacked),
        optimizers=stacked["optimizers"],
        parameters={name: slot[2] for name, slot in stacked["layout"].items()},
        is_stacked=layout.is_stacked,
        attributes=stacked["changes"][0],
        augmentation=saved["augmentation"],
        first_shapes=shapes_of(stacked),
    )


def without_repetitions(stacked: Mapping[str, Any], skipped: Collection[int]) -> Iterator[dict[str, Any]]:
    """Yield the replicas of a simulation. Only the first has the frozen tensors that all of them share."""
    common = stacked["shared"].keys() - {name for own in stacked["own"] for name in own}
    kept = (replica for index, replica in enumerate(saved_replicas(stacked)) if index not in skipped)
    for index, replica in enumerate(kept):
        yield {name: value for name, value in replica.items() if index == 0 or name not in common}


def named_stack(stacked: Mapping[str, Any], place: Path, model: nn.Module) -> dict[str, Any]:
    """Return a stack of formats 1 and 2, whose flat buffers only its model can read, in today's format."""
    stack = Stack(model, len(stacked["parameters"][0]))
    try:
        if recorded_names(place) not in (None, list(stack.parameters)):
            raise ValueError("its parameters have other names.")
        stack.load_state_dict(stacked)
    except ValueError as error:
        raise ValueError(
            f"{place} is a simulation without the names of its tensors, which can only be read with the model that it "
            f"trained, but {error} Restore that model in the task file."
        ) from error
    return stack.state_dict()
