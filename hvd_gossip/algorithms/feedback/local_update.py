"""The update of a torch optimizer, lengthened by the gain, and the correction of its momentum after an average."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Collection, Mapping, MutableMapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.algorithms.feedback.trained import Trained
from hvd_gossip.mixing.kernels.tensor_lists import Mask, TensorList, indices_of, missing_tensors
from hvd_gossip.mixing.kernels.updates import Corrections, correct_momenta, scale_updates
from hvd_gossip.mixing.layout import kind_of, memory_like
from hvd_gossip.utils import accelerator

__all__ = ["LocalUpdate", "correction_factors"]

MIN_RATE_PART = 0.1
"""Corrections are divided by at least this part of the highest learning rate so far. Otherwise a rate near zero would
inflate the momentum, and a warm restart would throw the replicas apart."""


class LocalUpdate:
    """Changes what one optimizer does to its parameters. The gain and the correction share one copy of them."""

    def __init__(self) -> None:
        self._copies: dict[int, Tensor] = {}
        self._copy_list = TensorList([])
        self._copied_forms: tuple[Any, ...] = ()
        self._scaled: dict[float | Tensor, np.ndarray] = {}
        self._corrections: Corrections | None = None
        self._is_copied: Mask | bool = False
        # By position, with NaN for the counts that are not on a GPU.
        self._device_steps = np.empty(0)
        self._options: list[tuple[MutableMapping[str, Any], dict[str, Any]]] = []

    def steps_of(self, trained: Trained) -> np.ndarray:
        """Return how many steps the optimizer has taken for each parameter, or 0 if it does not count them."""
        if (lacking := trained.positions.max(initial=-1) + 1 - len(self._device_steps)) > 0:
            self._device_steps = np.append(self._device_steps, np.full(lacking, np.nan))
        steps = self._device_steps[trained.positions]
        unknown = indices_of(np.isnan(steps))
        states = trained.states()
        counts = [states[index].get("step", 0.0) for index in unknown]
        steps[unknown] = list(map(float, counts))
        parameters = trained.parameters
        if any(accelerator.is_on_device(parameters.tensors[index]) for index, _ in parameters.forms.by_kind):
            # Fused and capturable optimizers count on the GPU. Reading waits for it, so each count is read only once.
            for index, count in zip(unknown, counts, strict=True):
                if isinstance(count, Tensor) and accelerator.is_on_device(count):
                    self._device_steps[trained.positions[index]] = steps[index]
        return steps

    def count_step(self, trained: Trained, stepping: Mask) -> None:
        """Note that the optimizer has updated the selected parameters."""
        positions = trained.positions[stepping]
        self._device_steps[positions[positions < len(self._device_steps)]] += 1

    def _copy(self, trained: Trained, where: Mask) -> None:
        """Copy the selected parameters into `_copy_list`. Memory is allocated only for those that ever need a copy."""
        forms = (trained.positions.tobytes(), trained.parameters.forms)
        is_selected = where.tolist()
        if forms != self._copied_forms or True in [is_selected[index] for index in self._copy_list.forms.missing]:
            members = zip(trained.positions.tolist(), trained.parameters.tensors, is_selected, strict=True)
            self._copy_list = TensorList([self._memory_for(*member) for member in members])
            self._copied_forms = forms
        if True in is_selected:
            torch._foreach_copy_(self._copy_list.select(where), trained.parameters.select(where))

    def _memory_for(self, position: int, parameter: Tensor, is_needed: bool) -> Tensor | None:
        if is_needed:
            self._copies[position] = memory_like(parameter, self._copies.get(position))
        copy = self._copies.get(position)
        return copy if copy is not None and kind_of(copy) == kind_of(parameter) else None

    def begin(self, trained: Trained, stepping: Mask, gains: Sequence[float]) -> None:
        """Before the optimizer's step, remember the parameters whose update will be scaled."""
        optimizer = trained.optimizer
        factors = np.where(stepping, self._gains_of(trained, gains, steps_ahead=1), 1.0)
        # A step takes one kernel call for each factor of weight decay.
        self._scaled = {}
        for index, group in enumerate(optimizer.param_groups):
            members = stepping & (trained.groups == index)
            if True not in members.tolist():
                continue
            decay = optimizer_kinds.decay_factor(optimizer, group)
            if needs_longer_steps(optimizer, trained.parameters.tensors[members.argmax()]):
                own = factors[members].tolist()
                common = sum(own) / len(own)
                self._lengthen_steps(optimizer, group, common)
                factors[members] /= common
            if decay is None and optimizer_kinds.has_decoupled_decay(optimizer, group):
                # The optimizer chooses its own learning rate, so its decay cannot be told from the rest of the update.
                self._change_options(group, {"weight_decay": group["weight_decay"] / float(factors[members].mean())})
            key = 1.0 if decay is None else decay
            self._scaled[key] = np.where(members, factors, self._scaled.get(key, 1.0))
        self._copy(trained, factors != 1)

    def _gains_of(self, trained: Trained, gains: Sequence[float], steps_ahead: int = 0) -> np.ndarray:
        """Return the gain of each parameter in the last step, or in the next one."""
        own = np.array(gains, float)[trained.positions]
        if not isinstance(trained.optimizer, torch.optim.RAdam):
            return own

        def rectification(group: Mapping[str, Any], step: float) -> float:
            return optimizer_kinds.rectification(group, max(1, step + steps_ahead))

        return np.where(trained.by_step(rectification, self.steps_of(trained)), own, 1.0)

    def _lengthen_steps(self, optimizer: torch.optim.Optimizer, group: Any, factor: float) -> None:
        """Raise the learning rate of a group until `restore_options`, without changing its weight decay."""
        changes = {"lr": group["lr"] * factor}
        if optimizer_kinds.has_decoupled_decay(optimizer, group):
            changes["weight_decay"] = group["weight_decay"] / factor
        # The groups of a sharded optimizer are views.
        self._change_options(group.maps[-1] if isinstance(group, ChainMap) else group, changes)

    def _change_options(self, options: MutableMapping[str, Any], changes: Mapping[str, Any]) -> None:
        self._options.append((options, {name: options[name] for name in changes}))
        options.update(changes)

    def restore_options(self) -> None:
        """Give the optimizer its own hyperparameters back."""
        while self._options:
            options, originals = self._options.pop()
            options.update(originals)

    def apply_gain(self, trained: Trained) -> None:
        """After the optimizer's step, scale the updates."""
        self.restore_options()
        scaled = self._scaled
        self._scaled = {}
        self._is_copied = False
        for decay, gains in scaled.items():
            # The kernel leaves its results in the copies too, which stay valid unless a hook writes.
            self._is_copied = self._is_copied | ((gains != 1) & trained.is_plain)
            scale_updates(trained.parameters, self._copy_list, gains, decay)

    def prepare_correction(
        self, trained: Trained, stepping: Mask, gains: Sequence[float], factors: Sequence[float]
    ) -> None:
        """Remember the parameters before their average.

        Args:
            trained: The parameters of an optimizer that has taken its step.
            stepping: Which of them it has updated. The momentum of others would grow without decaying.
            gains: The gains by position.
            factors: For each parameter group, the share of the average that is fed back, over the learning rate.
        """
        self._corrections = None
        shares = np.array(factors, float)[trained.groups]
        where = stepping & (shares != 0)
        if True not in where.tolist():
            return
        momenta, squares, has_state = momenta_of(trained)
        step_per_momentum = partial(optimizer_kinds.step_per_momentum, trained.optimizer)
        # Only the variants of Adam depend on their counts of steps.
        is_adam = isinstance(trained.optimizer, optimizer_kinds.ADAM)
        steps = self.steps_of(trained) if is_adam else np.zeros(len(trained))
        scales = trained.by_step(step_per_momentum, steps) * self._gains_of(trained, gains)
        own = np.divide(shares, scales, out=np.zeros(len(trained)), where=where & has_state & (scales != 0))
        is_due = own != 0
        if True in is_due.tolist():
            self._copy(trained, is_due & np.logical_not(self._is_copied))
            self._corrections = Corrections(trained.parameters, self._copy_list, momenta, squares, own)

    def correct_momentum(self, arrived: Collection[int] | None, may_have_moved: bool) -> None:
        """Feed the average back into the momentum: of the parameters with these ids, or of all that are left."""
        corrections = self._corrections
        if corrections is None:
            return
        self._corrections = None
        if arrived is not None:
            is_due = np.array([key in arrived for key in map(id, corrections.parameters.tensors)])
            left = np.where(is_due, 0.0, corrections.factors)
            if True in (left != 0):
                self._corrections = corrections._replace(factors=left)
            corrections = corrections._replace(factors=np.where(is_due, corrections.factors, 0.0))
        correct_momenta(corrections.current() if may_have_moved else corrections)


def momenta_of(trained: Trained) -> tuple[TensorList, TensorList, Mask]:
    """Return the momenta, the second moments by whose roots a step divides them, and which can be corrected."""
    states = trained.states()
    if not isinstance(trained.optimizer, optimizer_kinds.ADAM):
        buffers = [state.get("momentum_buffer") for state in states]
        momenta = trained.read("momenta", [None if b is None or b.is_sparse else b for b in buffers])
        return momenta, missing_tensors(len(states)), momenta.forms.is_present
    momenta = trained.read_state("exp_avg")
    moments = trained.read_state("exp_avg_sq")
    if maximized := trained.with_option("amsgrad"):
        squares = list(moments.tensors)
        for index in maximized:
            squares[index] = states[index].get("max_exp_avg_sq")
        moments = trained.read("maxima", squares)
    return momenta, moments, momenta.forms.is_present & moments.forms.is_present & ~momenta.forms.is_complex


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


def needs_longer_steps(optimizer: torch.optim.Optimizer, parameter: Tensor) -> bool:
    """Return whether an update must be long before it is applied, since 16 bits would round a short one to zero."""
    if parameter.dtype is not torch.bfloat16 or isinstance(optimizer, torch.optim.Adafactor):
        return False
    return optimizer_kinds.has_second_moments(optimizer)
