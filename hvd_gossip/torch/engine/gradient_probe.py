"""The loss of a step, and the calls with which the script has clipped its gradient. Gossip and the gain need them."""

from __future__ import annotations

import math
import weakref
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.algorithms.feedback.trained import wholes_of
from hvd_gossip.torch.engine.backward_passes import BackwardPasses, Stage
from hvd_gossip.torch.engine.non_finite import loss_scale
from hvd_gossip.torch.engine.parameters import OptimizerParameters
from hvd_gossip.utils.torch_internals import backward_loss, call_before_clipping

__all__ = ["Clip", "GradientProbe"]

_watching: weakref.WeakSet[GradientProbe] = weakref.WeakSet()


class Clip(NamedTuple):
    """A call of `clip_grad_norm_`.

    Attributes:
        ids: the ids of the optimizer's trained parameters that it was given.
        norm: the norm of this replica's gradient before the call.
        limit: the largest norm.
    """

    ids: set[int]
    norm: Tensor
    limit: float | Tensor


class GradientProbe:
    """Watches the backward passes and the clipping of one replica, without other replicas.

    Args:
        parameters: those of the optimizer.
        passes: its backward passes.

    Attributes:
        loss: the magnitude of the loss of the next step, or None.
        clips: the calls that have clipped the complete gradient of the next step. No two share a parameter.
    """

    def __init__(self, parameters: OptimizerParameters, passes: BackwardPasses) -> None:
        self.loss: Tensor | None = None
        self.clips: list[Clip] = []
        self._parameters = parameters
        self._passes = passes

    def take_loss(self, optimizer: torch.optim.Optimizer) -> None:
        """Take the loss of the backward pass that is ending, if the optimizer needs it."""
        if optimizer_kinds.normalizes(optimizer) and (loss := backward_loss()) is not None:
            # Accumulated gradients belong to the sum of their losses.
            magnitude = loss.detach().abs().float()
            self.loss = magnitude if self.loss is None else self.loss + magnitude.to(self.loss.device)

    def unscale(self, optimizer: torch.optim.Optimizer) -> None:
        """Take the factor of a GradScaler out of the loss."""
        if self.loss is not None:
            scale = loss_scale(optimizer)
            self.loss = None if scale is None else self.loss / scale.to(self.loss.device)

    def watch_clipping(self) -> None:
        """Record the script's clipping from now on."""
        _watching.add(self)
        call_before_clipping(announce_clipping)

    def before_clipping(self, parameters: Sequence[Tensor], limit: float | Tensor, norm: Tensor) -> None:
        """Record a call, unless it belongs to single samples or repeats an earlier one."""
        if self._passes.are_incomplete and self._passes.stage is Stage.OWN:
            return
        given = set(map(id, parameters))
        own = self.clipped_together()
        ids = {key for key, whole in zip(map(id, own), map(id, wholes_of(own)), strict=True) if whole in given}
        if ids and all(ids.isdisjoint(clip.ids) for clip in self.clips):
            self.clips.append(Clip(ids, norm, limit))

    def clipped_together(self) -> Sequence[Tensor]:
        """Return the parameters whose gradients all replicas can clip by a common factor."""
        return self._parameters.tensors

    def add_shards(self, values: Tensor) -> None:
        """Sum some values in place over the ranks that hold this replica."""

    def whole_norm(self, clip: Clip) -> Tensor:
        """Return the norm of a call as a plain tensor."""
        return clip.norm


def announce_clipping(parameters: Sequence[Tensor], limit: float | Tensor, norm: Tensor) -> None:
    # An infinite limit is a common way to read the norm.
    if isinstance(limit, Tensor) or limit < math.inf:
        for probe in list(_watching):
            probe.before_clipping(parameters, limit, norm)
