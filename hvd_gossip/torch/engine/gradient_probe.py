"""The calls with which a script has clipped its own gradient on a graph. The gain and the common factor need them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from hvd_gossip.mean_gradients.edit_check import EditCheck
from hvd_gossip.torch.engine.backward_passes import BackwardPasses, Stage
from hvd_gossip.torch.engine.parameters import OptimizerParameters

__all__ = ["Clip", "GradientProbe"]


class Clip(NamedTuple):
    """A call of `clip_grad_norm_`.

    Attributes:
        ids: the ids of the parameters that it was given.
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
        first_clip: the first call that has clipped the complete gradient of the next step, or None.
        clips_own: whether this rank keeps its own factors in the next step, as when it clips each sample.
    """

    def __init__(self, parameters: OptimizerParameters, passes: BackwardPasses) -> None:
        self.first_clip: Clip | None = None
        self._parameters = parameters
        self._passes = passes
        self.clips_own = False
        self._early_pass: int | None = None
        # The declared number of passes, once a step has clipped only after the last of them.
        self._full_group: int | None = None

    def end_step(self) -> None:
        """Forget the clipping of a step."""
        self.forget_clipping()
        self.clips_own = False
        self._early_pass = None

    def forget_clipping(self) -> None:
        """Forget the calls so far, because their gradient was incomplete or has been discarded."""
        self.first_clip = None

    def concerns(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether a call for some of the optimizer's parameters includes any of `clipped_together`."""
        return True

    def clips_whole_gradient(self, counted: BackwardPasses | None = None) -> bool:
        """Note a call that clips, and return whether it follows the last pass. Another optimizer may count these."""
        passes = self._passes
        counted = counted or passes
        is_early = passes.is_local or (counted.are_incomplete and passes.stage is Stage.OWN)
        if self._early_pass not in (None, counted.count):
            # A pass has followed a call, so that call was for a sample, and so is this one.
            self.clips_own = True
            self._full_group = None
        if is_early:
            self._early_pass = counted.count
        # A script that has clipped only full groups clips early only for a short one, as at the end of an epoch.
        if passes.is_local or (is_early and self._full_group != passes.allowed):
            self.clips_own = True
            return False
        if not self.clips_own:
            self._full_group = passes.allowed
        return True

    def clipped_together(self) -> Sequence[Tensor]:
        """Return the parameters whose gradients all replicas can clip by a common factor."""
        return self._parameters.tensors

    def restrict(self, edits: EditCheck) -> None:
        """Let a check leave out the gradients that are not clipped together."""

    def add_shards(self, values: Tensor) -> None:
        """Sum some values in place over the ranks that hold this replica."""

    def whole_norm(self, clip: Clip) -> Tensor:
        """Return the norm of a call as a plain tensor."""
        return clip.norm
