"""Gradients that are not finite: a warning by the rank they come from, and the overflows of a `GradScaler`."""

from __future__ import annotations

import cmath
import ctypes
import math
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import State
from hvd_gossip.algorithms.state import is_finite
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.utils.accelerator import HostCopy
from hvd_gossip.utils.torch_internals import calling_scaler, current_scale, set_found_overflow, sparse_entries
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["FiniteCheck", "ScalerState", "SharedOverflow", "gradients_of", "has_scaler", "loss_scale", "unscale"]

NUMBERS: dict[torch.dtype, type[ctypes.c_float | ctypes.c_double]] = {
    torch.float32: ctypes.c_float,
    torch.float64: ctypes.c_double,
}
type Number = complex | HostCopy
"""A value of a tensor; that of a GPU may still be on its way to main memory."""


class Look(NamedTuple):
    """A few numbers of a step: of the parameters before it, and of its gradients."""

    step: int
    old_parameters: list[Number]
    gradients: list[Number]

    def has_arrived(self) -> bool:
        """Return whether all numbers can be read without waiting for a GPU."""
        numbers = (*self.old_parameters, *self.gradients)
        return all(number.has_arrived() for number in numbers if isinstance(number, HostCopy))


class FiniteCheck:
    """Looks in each step at a few numbers only: a loss that is not finite spoils the gradients of whole layers.

    Ranks that receive such parameters from others have no finite ones before their own step, and say nothing.
    The numbers of a GPU are read in the first step that finds them in main memory, so the warning may come later.

    Args:
        rank: this process.
        parameters: the trained parameters.
    """

    def __init__(self, rank: int, parameters: Sequence[Tensor]) -> None:
        self._rank, self._parameters = rank, parameters
        # Behind the loss and at the far end of the backward pass.
        self._ends = [parameter for parameter in (*parameters[-1:], *parameters[:-1][:1]) if parameter.numel()]
        self._old_parameters: list[Number] = []
        self._gradients: list[Number] | None = None
        self._is_on_gpu = any(parameter.is_cuda for parameter in self._ends)
        self._looks: deque[Look] = deque()
        self._is_done = not self._ends

    def begin(self, exchanges_gradients: bool, state: State) -> None:
        """Look at the parameters, and at this rank's gradients if they enter the algorithm's state now."""
        if self._is_rolled_back() and exchanges_gradients and not is_finite(state):
            # A script that catches the error has to get it again.
            self._is_done = True
            raise RuntimeError(
                "The parameters are finite again, but the algorithm's state is not, and would corrupt them in this "
                "step. Load the optimizer state too, on all ranks."
            )
        if not self._is_done:
            self._old_parameters = [first_number(parameter) for parameter in self._ends]
            self._gradients = self._look_at_gradients() if exchanges_gradients else None

    def _is_rolled_back(self) -> bool:
        """Return True once when parameters that were not finite are so again, and watch them anew."""
        if not (self._is_done and self._ends and are_finite(map(first_number, self._ends))):
            return False
        self._is_done = not all(bool(parameter.isfinite().all()) for parameter in self._parameters)
        return not self._is_done

    def _look_at_gradients(self) -> list[Number]:
        gradients = [parameter.grad for parameter in self._ends]
        return [first_number(gradient) for gradient in gradients if gradient is not None and not gradient.is_sparse]

    def finish(self, step: int) -> None:
        """Warn if this step, or on a GPU an earlier one, has made the parameters of this rank non-finite."""
        if self._is_done:
            return
        # A closure computes gradients within the step.
        gradients = self._look_at_gradients() if self._gradients is None else self._gradients
        if not self._is_on_gpu:
            self._judge(step, self._old_parameters, gradients)
            return
        self._looks.append(Look(step, self._old_parameters, gradients))
        while self._looks and self._looks[0].has_arrived():
            self._judge(*self._looks.popleft())
            if self._is_done:
                self._looks.clear()

    def _judge(self, step: int, old_parameters: list[Number], gradients: list[Number]) -> None:
        if not are_finite(old_parameters):
            self._is_done = True
            return
        if are_finite(gradients) or all(bool(parameter.isfinite().all()) for parameter in self._parameters):
            return
        self._is_done = True
        warn_user(
            f"rank {self._rank}: the gradient of step {step} is not finite. It has corrupted this rank's "
            "parameters, and so the mean model. Lower the learning rate, or check this rank's data.",
            RuntimeWarning,
        )


def first_number(tensor: Tensor) -> Number:
    """Return a copy of the first number of a tensor, without waiting for a GPU."""
    if tensor.is_cpu and (kind := NUMBERS.get(tensor.dtype)) and (address := tensor.data_ptr()):
        # Indexing would be some percent of the step of a small model.
        return kind.from_address(address).value
    number = tensor[(0,) * tensor.dim()]
    return HostCopy(number.detach()) if number.is_cuda else number.item()


def are_finite(numbers: Iterable[Number]) -> bool:
    """Return whether all numbers are finite."""
    return all(cmath.isfinite(n.values().item() if isinstance(n, HostCopy) else n) for n in numbers)


class ScalerState(NamedTuple):
    """What a GradScaler has told.

    Attributes:
        present: whether there is one.
        overflow: whether this rank's gradients are infinite or NaN somewhere.
    """

    present: bool = False
    overflow: bool = False


def gradients_of(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Return the gradients that an optimizer would step with, each once."""
    return [p.grad for p in parameters_of(optimizer) if p.grad is not None]


def has_scaler(optimizer: Any) -> bool:
    """Return whether a GradScaler has called the step."""
    return getattr(optimizer, "found_inf", None) is not None


def unscale(optimizer: Any) -> ScalerState:
    """Divide gradients by a GradScaler's factor, where there is one, and return whether they overflowed."""
    if not has_scaler(optimizer):
        return ScalerState()
    overflow = bool(optimizer.found_inf)
    if optimizer.grad_scale is not None:
        inverse = 1.0 / float(optimizer.grad_scale)
        # On a CPU, `_foreach_mul_` would round the factor to the dtype of 16-bit gradients.
        for gradient in gradients_of(optimizer):
            gradient.mul_(inverse)
    # An optimizer that unscales by itself finds nothing left to do.
    optimizer.grad_scale, optimizer.found_inf = None, None
    return ScalerState(True, overflow)


class SharedOverflow:
    """Lets ranks that average gradients skip the same steps and keep the same scale, without a further message.

    An infinity of one rank is in the mean that all hold. It is looked for at once, since clipping by value hides it.
    """

    def __init__(self) -> None:
        # Only a step tells whether there is a scaler.
        self._expects_scaler = True
        self._found: bool | None = None

    def before_average(self, buffers: Sequence[Tensor], overflow: bool) -> None:
        """Let the mean show an overflow that the scaler of this rank has seen."""
        if overflow:
            buffers[0][0] = math.inf

    def after_average(self, buffers: Iterable[Tensor], overflow: bool = False) -> None:
        """Look at the mean gradient, unless an overflow of some rank is known already."""
        if overflow:
            self._found = True
        else:
            self._found = has_overflow(buffers) if self._expects_scaler else None

    def decide(self, optimizer: torch.optim.Optimizer, scaler: ScalerState) -> bool:
        """Return whether all ranks skip this update, and let the scaler of this one know."""
        found, self._found, self._expects_scaler = self._found, None, scaler.present
        if not scaler.present:
            return False
        if found is None or (scaler.overflow and not found):
            found = has_overflow(gradients_of(optimizer))
        if found != scaler.overflow:
            correct_scaler(optimizer, found)
        return found


def has_overflow(gradients: Iterable[Tensor]) -> bool:
    """Return whether a number is infinite or NaN."""
    return not all(bool((sparse_entries(g)[1] if g.is_sparse else g).isfinite().all()) for g in gradients)


def loss_scale(optimizer: torch.optim.Optimizer) -> Tensor | None:
    """Return the scale of the scaler that has called `step`, on its device; None if there is no such scaler."""
    scaler = calling_scaler(optimizer)
    return current_scale(scaler) if scaler else None


def correct_scaler(optimizer: torch.optim.Optimizer, overflow: bool) -> None:
    """Replace what the scaler that has called `step` has found, from which its `update` takes the next scale."""
    if scaler := calling_scaler(optimizer):
        set_found_overflow(scaler, optimizer, overflow)
        return
    warn_user(
        "The gradients overflowed on some ranks only, so the loss scales now differ between ranks. Call "
        "optimizer.synchronize() right after backward(), and step inside optimizer.skip_synchronize()."
    )
