"""The update of a torch optimizer, lengthened by the gain, and the correction of its momentum after an average."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Mapping, MutableMapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.mixing.kernels.updates import Correction, Update, correct_momenta, scale_updates
from hvd_gossip.utils import accelerator

__all__ = [
    "Block",
    "LocalUpdate",
    "Trained",
    "correction_factors",
    "effective_gradients",
    "positioned_parameters",
    "trained_parameters",
    "whole_of",
]

MIN_OWN_GROUP_LENGTH = 1 << 16
"""On a CPU, a parameter group of its own costs a tensor of this size less than a copy for its gain."""
MIN_RATE_PART = 0.1
"""Corrections are divided by at least this part of the highest learning rate so far. Otherwise a rate near zero would
inflate the momentum, and a warm restart would throw the replicas apart."""


class Block(NamedTuple):
    """A PyTorch optimizer, and the number of replicas that are stacked in its parameters. A rank has one of each."""

    optimizer: torch.optim.Optimizer
    rows: int = 1


class Trained(NamedTuple):
    """A parameter that an optimizer trains.

    Attributes:
        position: its place among all parameters of the optimizer, which stays when others are frozen or added.
        parameter: the tensor.
        group_index: the index of its parameter group.
    """

    position: int
    parameter: Tensor
    group_index: int


def whole_of(parameter: Tensor) -> Tensor:
    """Return the sharded parameter of which this is a rank's shard, or else the parameter itself."""
    return getattr(parameter, "whole", parameter)


def positioned_parameters(optimizer: torch.optim.Optimizer) -> list[Trained]:
    """Return all parameters of an optimizer, in the order of their positions."""
    pairs = [(p, index) for index, group in enumerate(optimizer.param_groups) for p in group["params"]]
    return [Trained(position, parameter, index) for position, (parameter, index) in enumerate(pairs)]


def trained_parameters(optimizer: torch.optim.Optimizer, ids: Collection[int] | None = None) -> list[Trained]:
    """Return the parameters with these ids, or those that are not frozen; tied ones count once, empty ones not."""
    found: dict[int, Trained] = {}
    for member in positioned_parameters(optimizer):
        parameter = member.parameter
        is_trained = parameter.requires_grad if ids is None else id(parameter) in ids
        if is_trained and whole_of(parameter).numel():
            # An empty shard has no address.
            key = parameter.data_ptr() if parameter.numel() else id(parameter)
            found.setdefault(key, member)
    return list(found.values())


def effective_gradients(optimizer: torch.optim.Optimizer, trained: Sequence[Trained]) -> list[Tensor | None]:
    """Return the gradients as the optimizer uses them: negated with `maximize`, and with coupled weight decay."""
    gradients: list[Any] = [t.parameter.grad for t in trained]
    for index, group in enumerate(optimizer.param_groups):
        decay = optimizer_kinds.coupled_decay(optimizer, group)
        if not (decay or group.get("maximize")):
            continue
        places = [i for i, t in enumerate(trained) if t.group_index == index and gradients[i] is not None]
        if not places:
            continue
        values: list[Tensor] | tuple[Tensor, ...] = [gradients[i].to_dense() for i in places]
        if group.get("maximize"):
            values = torch._foreach_neg(values)
        if decay:
            values = torch._foreach_add(values, [trained[i].parameter for i in places], alpha=decay)
        for place, value in zip(places, values, strict=True):
            gradients[place] = value
    return gradients


class LocalUpdate:
    """Changes what one optimizer does to its parameters. The gain and the correction share one copy of them."""

    def __init__(self) -> None:
        self._copies: dict[int, Tensor] = {}
        self._scaled: list[tuple[list[Update], float | Tensor]] = []
        self._corrections: list[Correction] = []
        self._device_steps: dict[int, float] = {}
        self._options: list[tuple[MutableMapping[str, Any], dict[str, Any]]] = []

    def steps_of(self, optimizer: torch.optim.Optimizer, trained: Trained) -> float:
        """Return how many steps an optimizer has taken for a parameter, or 0 if it does not count them."""
        step = optimizer.state.get(trained.parameter, {}).get("step", 0.0)
        if not isinstance(step, Tensor) or not accelerator.is_on_device(step):
            return float(step)
        # Fused and capturable optimizers count on the GPU. Reading waits for it, so the count is read only once.
        if trained.position not in self._device_steps:
            self._device_steps[trained.position] = float(step)
        return self._device_steps[trained.position]

    def count_step(self, stepping: Iterable[Trained]) -> None:
        """Note that the optimizer has updated these parameters."""
        if self._device_steps:
            for position in self._device_steps.keys() & {t.position for t in stepping}:
                self._device_steps[position] += 1

    def _copy_for(self, trained: Trained) -> Tensor:
        """Return the memory for a copy of a parameter."""
        parameter = trained.parameter
        copy = self._copies.get(trained.position)
        kind = (parameter.shape, parameter.dtype, parameter.device)
        if copy is None or (copy.shape, copy.dtype, copy.device) != kind:
            with torch.inference_mode(False):
                copy = self._copies[trained.position] = torch.empty_like(parameter, requires_grad=False)
        return copy

    def begin(self, block: Block, stepping: Sequence[Trained], gains: Sequence[float]) -> None:
        """Before the optimizer's step, remember the parameters whose update will be scaled."""
        optimizer = block.optimizer
        self._scaled = []
        may_regroup = block.rows == 1 and can_regroup(optimizer)
        for index, group in enumerate(list(optimizer.param_groups)):
            members = [t for t in stepping if t.group_index == index]
            factors = [self._gain_of(optimizer, t, gains, steps_ahead=1) for t in members]
            decay = optimizer_kinds.decay_factor(optimizer, group)
            if members and needs_longer_steps(optimizer, members[0].parameter):
                common = sum(factors) / len(factors)
                self._lengthen_steps(optimizer, group, common)
                factors = [factor / common for factor in factors]
            scaled = [(t, factor) for t, factor in zip(members, factors, strict=True) if factor != 1]
            if may_regroup:
                scaled = self._regroup(optimizer, group, scaled)
            if not scaled:
                continue
            updates = [Update(t.parameter, self._copy_for(t), factor) for t, factor in scaled]
            torch._foreach_copy_([update.copy for update in updates], [update.parameter for update in updates])
            self._scaled.append((updates, 1.0 if decay is None else decay))

    def _gain_of(
        self, optimizer: torch.optim.Optimizer, trained: Trained, gains: Sequence[float], steps_ahead: int = 0
    ) -> float:
        """Return the gain of a parameter in the last step, or in the next one."""
        if isinstance(optimizer, torch.optim.RAdam):
            group = optimizer.param_groups[trained.group_index]
            if not optimizer_kinds.rectification(group, max(1, self.steps_of(optimizer, trained) + steps_ahead)):
                return 1.0
        return gains[trained.position]

    def _lengthen_steps(self, optimizer: torch.optim.Optimizer, group: Any, factor: float) -> None:
        """Raise the learning rate of a group until `restore_options`, without changing its weight decay."""
        # The groups of a sharded optimizer are views.
        options = group.maps[-1] if isinstance(group, ChainMap) else group
        self._change_options(options, longer_steps(optimizer, group, factor))

    def _change_options(self, options: MutableMapping[str, Any], changes: Mapping[str, Any]) -> None:
        self._options.append((options, {name: options[name] for name in changes}))
        options.update(changes)

    def _regroup(
        self, optimizer: torch.optim.Optimizer, group: dict[str, Any], scaled: list[tuple[Trained, float]]
    ) -> list[tuple[Trained, float]]:
        """Give large tensors their gain as a learning rate until `restore_options`, and return the other tensors."""
        large = {
            id(t.parameter): {**group, "params": [], **longer_steps(optimizer, group, factor)}
            for t, factor in scaled
            if t.parameter.numel() >= MIN_OWN_GROUP_LENGTH and not accelerator.is_on_device(t.parameter)
        }
        if large:
            rest: dict[str, Any] = {"params": []}
            for parameter in group["params"]:
                large.get(id(parameter), rest)["params"].append(parameter)
            self._change_options(group, rest)
            self._change_options(vars(optimizer), {"param_groups": [*optimizer.param_groups, *large.values()]})
        return [(t, factor) for t, factor in scaled if id(t.parameter) not in large]

    def restore_options(self) -> None:
        """Give the optimizer its own groups and learning rates back."""
        while self._options:
            options, originals = self._options.pop()
            options.update(originals)

    def apply_gain(self) -> set[int]:
        """After the optimizer's step, scale the updates, and return the ids of parameters whose copies are current."""
        self.restore_options()
        scaled = self._scaled
        self._scaled = []
        for updates, decay in scaled:
            scale_updates(updates, decay)
        return {id(update.parameter) for updates, _ in scaled for update in updates}

    def prepare_correction(
        self,
        optimizer: torch.optim.Optimizer,
        stepping: Iterable[Trained],
        gains: Sequence[float],
        factors: Sequence[float],
        adopt: Callable[[list[Correction]], list[Correction]] = list,
        copied: Collection[int] = (),
    ) -> None:
        """Remember the parameters before their average.

        Args:
            optimizer: has taken its step.
            stepping: the parameters that it has updated; the momentum of others would grow without decaying.
            gains: by position.
            factors: for each parameter group, the share of the average that is fed back, over the learning rate.
            adopt: `Averages.adopt`. The corrections that it takes need no copy.
            copied: what `apply_gain` has just returned.
        """
        members = {}
        corrections = []
        for trained in stepping:
            group = optimizer.param_groups[trained.group_index]
            if not factors[trained.group_index]:
                continue
            state = optimizer.state.get(trained.parameter, {})
            step = self.steps_of(optimizer, trained)
            if form := optimizer_kinds.step_per_momentum(optimizer, group, state, step):
                momentum, squares, scale = form
                factor = factors[trained.group_index] / (scale * self._gain_of(optimizer, trained, gains))
                members[id(trained.parameter)] = trained
                corrections.append(Correction(trained.parameter, trained.parameter, momentum, squares, factor))
        self._corrections = [c._replace(before=self._copy_for(members[id(c.parameter)])) for c in adopt(corrections)]
        if stale := [correction for correction in self._corrections if id(correction.parameter) not in copied]:
            torch._foreach_copy_([c.before for c in stale], [c.parameter for c in stale])

    def correct_momentum(self, arrived: Collection[int] | None = None) -> None:
        """Feed the average back into the momentum: of the parameters with these ids, or of all that are left."""
        due = [c for c in self._corrections if arrived is None or id(c.parameter) in arrived]
        self._corrections = [c for c in self._corrections if arrived is not None and id(c.parameter) not in arrived]
        correct_momenta(due)


def correction_factors(optimizer: torch.optim.Optimizer, share: float, peak_rates: list[float]) -> list[float]:
    """Return for each parameter group the share of the average that is fed back, over the learning rate.

    `peak_rates` holds the highest learning rate of each group so far, and is updated in place.
    """
    if not isinstance(optimizer, optimizer_kinds.WITH_MOMENTUM):
        return [0.0] * len(optimizer.param_groups)
    rates = [float(group["lr"]) for group in optimizer.param_groups]
    peaks = peak_rates + rates[len(peak_rates) :]
    peak_rates[:] = map(max, rates, peaks)
    divisors = (max(rate, MIN_RATE_PART * peak) for rate, peak in zip(rates, peaks, strict=False))
    return [share / divisor if divisor else 0.0 for divisor in divisors]


def longer_steps(optimizer: torch.optim.Optimizer, group: Mapping[str, Any], factor: float) -> dict[str, Any]:
    """Return the options with which a group takes longer steps, but keeps its weight decay."""
    changes = {"lr": group["lr"] * factor}
    if group.get("weight_decay") and optimizer_kinds.is_decoupled(optimizer, group):
        changes["weight_decay"] = group["weight_decay"] / factor
    return changes


def can_regroup(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the step is PyTorch's own, is proportional to the learning rate, and reads plain groups."""
    if "param_groups" not in vars(optimizer) or isinstance(optimizer, torch.optim.Adafactor):
        return False
    return optimizer_kinds.has_second_moments(optimizer)


def needs_longer_steps(optimizer: torch.optim.Optimizer, parameter: Tensor) -> bool:
    """Return whether an update must be long before it is applied, since 16 bits would round a short one to zero."""
    if parameter.dtype is not torch.bfloat16 or isinstance(optimizer, torch.optim.Adafactor):
        return False
    return optimizer_kinds.has_second_moments(optimizer)
