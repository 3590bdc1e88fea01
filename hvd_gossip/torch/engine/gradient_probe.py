"""The loss of a step, and the norm of its gradient before the script clips it. The gain of gossip depends on them."""

from __future__ import annotations

import weakref
from collections.abc import Sequence

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.algorithms.feedback.local_update import whole_of
from hvd_gossip.torch.engine.non_finite import gradients_of, loss_scale
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.utils.torch_internals import backward_loss, call_before_clipping, version_of

__all__ = ["GradientProbe"]

_watching: weakref.WeakSet[GradientProbe] = weakref.WeakSet()


class GradientProbe:
    """Measures the backward passes of one replica, without other replicas.

    Attributes:
        loss: the magnitude of the loss of the next step, or None.
        norm_before: the norm of its gradient before clipping, or None.
    """

    def __init__(self) -> None:
        self.loss: Tensor | None = None
        self.norm_before: Tensor | None = None
        self._is_norm_scaled = True
        self._gradient_marks: list[tuple[int, int]] = []
        self._measured_optimizer: weakref.ref[torch.optim.Optimizer] | None = None

    def after_backward(self, optimizer: torch.optim.Optimizer, takes_loss: bool) -> None:
        """Take the loss, or the norm of the gradient before the script can clip it, as the optimizer needs."""
        if takes_loss and optimizer_kinds.normalizes(optimizer) and (loss := backward_loss()) is not None:
            # Accumulated gradients belong to the sum of their losses.
            magnitude = loss.detach().abs().float()
            self.loss = magnitude if self.loss is None else self.loss + magnitude.to(self.loss.device)
        if optimizer_kinds.is_linear(optimizer):
            self.norm_before = self.gradient_norm(optimizer)
            self._is_norm_scaled = True
            self._gradient_marks = marks_of(gradients_of(optimizer))
            self._measured_optimizer = weakref.ref(optimizer)
            _watching.add(self)
            call_before_clipping(announce_clipping)

    def before_clipping(self, parameters: Sequence[Tensor]) -> None:
        """Take that norm again if the script has changed the gradients, for example divided them by a token count."""
        optimizer = self._measured_optimizer() if self._measured_optimizer else None
        if optimizer is None or self.norm_before is None or not self._gradient_marks:
            return
        own = {id(whole_of(parameter)) for parameter in parameters_of(optimizer)}
        if own.isdisjoint(map(id, parameters)):
            return
        if marks_of(gradients_of(optimizer)) != self._gradient_marks:
            self.norm_before = self.gradient_norm(optimizer)
            # A script unscales its gradients before it clips them.
            self._is_norm_scaled = False
        # A script that clips its layers one by one changes the gradients with each call.
        self._gradient_marks = []

    @torch.no_grad()
    def gradient_norm(self, optimizer: torch.optim.Optimizer) -> Tensor | None:
        """Return the norm of an optimizer's gradients on their device, or None if it has none or sparse ones."""
        gradients = gradients_of(optimizer)
        if not gradients or any(gradient.is_sparse for gradient in gradients):
            return None
        return torch.nn.utils.get_total_norm(gradients)

    def unscale(self, optimizer: torch.optim.Optimizer) -> None:
        """Take the factor of a GradScaler out of the loss and out of that norm."""
        if self.loss is not None:
            scale = loss_scale(optimizer)
            self.loss = None if scale is None else self.loss / scale.to(self.loss.device)
        if self.norm_before is not None and self._is_norm_scaled:
            scale = loss_scale(optimizer)
            self.norm_before = None if scale is None else self.norm_before / scale.to(self.norm_before.device)


def announce_clipping(parameters: Sequence[Tensor], limit: object) -> None:
    for probe in list(_watching):
        probe.before_clipping(parameters)


def marks_of(gradients: Sequence[Tensor]) -> list[tuple[int, int]]:
    """Return numbers that change when a script scales all gradients, in place or not."""
    return [(id(gradient), version_of(gradient)) for gradient in gradients[:1]]
