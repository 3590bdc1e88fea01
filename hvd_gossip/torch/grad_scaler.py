"""What a `torch.amp.GradScaler` tells an optimizer: the scale of the gradients, and whether they overflowed."""

from __future__ import annotations

import inspect
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.utils.user_warning import warn_user

__all__ = ["ScalerState", "SharedOverflow", "unscale"]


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
    parameters = {id(p): p for group in optimizer.param_groups for p in group["params"]}
    return [p.grad for p in parameters.values() if p.grad is not None]


def unscale(optimizer: Any) -> ScalerState:
    """Divide gradients by a GradScaler's factor, where there is one, and return whether they overflowed."""
    if getattr(optimizer, "found_inf", None) is None:
        return ScalerState()
    overflow = bool(optimizer.found_inf)
    if optimizer.grad_scale is not None:
        inverse = 1.0 / float(optimizer.grad_scale)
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

    def after_average(self, buffers: Sequence[Tensor]) -> None:
        """Look at the mean gradient."""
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


def has_overflow(gradients: Sequence[Tensor]) -> bool:
    """Return whether a number is infinite or NaN."""
    return not all(bool((g._values() if g.is_sparse else g).isfinite().all()) for g in gradients)


def correct_scaler(optimizer: torch.optim.Optimizer, overflow: bool) -> None:
    """Replace what the scaler that has called `step` has found, from which its `update` takes the next scale."""
    # A scaler hands over a copy of its finding, and itself only by an argument that is deprecated.
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        scaler = frame.f_locals.get("self") if frame.f_code.co_name == "step" else None
        if isinstance(scaler, torch.amp.GradScaler) and id(optimizer) in scaler._per_optimizer_states:
            findings: dict[Any, Tensor] = scaler._found_inf_per_device(optimizer)
            findings.clear()
            findings[torch.device("cpu")] = torch.tensor(float(overflow))
            return
    warn_user(
        "gradients overflowed on some ranks only, whose loss scales now differ from the others: call "
        "optimizer.synchronize() right after backward(), and step inside optimizer.skip_synchronize()"
    )
