"""A warning by the rank whose own gradient makes parameters non-finite, before all others receive them."""

from __future__ import annotations

import cmath
import ctypes
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from hvd_gossip.utils.user_warning import warn_user

__all__ = ["FiniteCheck"]

NUMBERS: dict[torch.dtype, type[ctypes.c_float | ctypes.c_double]] = {
    torch.float32: ctypes.c_float,
    torch.float64: ctypes.c_double,
}


class FiniteCheck:
    """Looks in each step at a few numbers only: a loss that is not finite spoils the gradients of whole layers.

    Ranks that receive such parameters from others have no finite ones before their own step, and say nothing.

    Args:
        rank: this process.
        parameters: the trained parameters.
    """

    def __init__(self, rank: int, parameters: Sequence[Tensor]) -> None:
        self._rank, self._parameters = rank, parameters
        # Behind the loss and at the far end of the backward pass.
        self._ends = [parameter for parameter in (*parameters[-1:], *parameters[:-1][:1]) if parameter.numel()]
        self._old_parameters: list[Tensor | complex] = []
        self._gradients: list[Tensor | complex] | None = None
        self._is_done = not self._ends

    def begin(self, exchanges_gradients: bool) -> None:
        """Look at the parameters, and at this rank's gradients if they are exchanged now."""
        if not self._is_done:
            self._old_parameters = [first_number(parameter) for parameter in self._ends]
            self._gradients = self._look_at_gradients() if exchanges_gradients else None

    def is_rolled_back(self) -> bool:
        """Return True once when parameters that were not finite are so again, and watch them anew."""
        if not (self._is_done and self._ends and are_finite(map(first_number, self._ends))):
            return False
        self._is_done = not all(bool(parameter.isfinite().all()) for parameter in self._parameters)
        return not self._is_done

    def _look_at_gradients(self) -> list[Tensor | complex]:
        gradients = [parameter.grad for parameter in self._ends]
        return [first_number(gradient) for gradient in gradients if gradient is not None and not gradient.is_sparse]

    def finish(self, step: int) -> None:
        """Warn if this step has made the parameters of this rank non-finite."""
        if self._is_done:
            return
        # A closure computes gradients within the step. Values are read here, for until now a GPU had work left.
        gradients = self._look_at_gradients() if self._gradients is None else self._gradients
        if not are_finite(self._old_parameters):
            self._is_done = True
            return
        if are_finite(gradients) or all(bool(parameter.isfinite().all()) for parameter in self._parameters):
            return
        self._is_done = True
        warn_user(
            f"rank {self._rank}: the gradient of step {step} is not finite, nor are the parameters since then, which "
            "the other ranks receive: lower the learning rate, or look at the data of this rank",
            RuntimeWarning,
        )


def first_number(tensor: Tensor) -> Tensor | complex:
    """Return a copy of the first number of a tensor, on a GPU as a tensor, for which nobody has to wait yet."""
    if tensor.is_cpu and (kind := NUMBERS.get(tensor.dtype)) and (address := tensor.data_ptr()):
        # Indexing would be some percent of the step of a small model.
        return kind.from_address(address).value
    number = tensor[(0,) * tensor.dim()]
    return number.detach().clone() if number.is_cuda else number.item()


def are_finite(numbers: Iterable[Tensor | complex]) -> bool:
    """Return whether all numbers are finite."""
    return all(cmath.isfinite(number.item() if isinstance(number, Tensor) else number) for number in numbers)
