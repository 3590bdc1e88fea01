"""Tells whether a script is a *plain loop*, the only kind whose steps may be late.

A plain step consists of the declared backward passes, perhaps `GradScaler.unscale_`, at most one call of
`clip_grad_norm_` or `clip_grad_value_` for all gradients with the limit of the last step, and `step()`. Only then does
it make no difference to the script that `.grad` is still its own gradient, and that the optimizer gets the mean one
step later.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.clipping import clip_factor
from hvd_gossip.algorithms.feedback.trained import wholes_of
from hvd_gossip.algorithms.look_ahead import OUTLIER_RATIO, bounded_factor
from hvd_gossip.compression.fingerprints import Fingerprints, Plan, compare_fingerprints, take_fingerprints
from hvd_gossip.mean_gradients.stamps import Stamps
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.torch.engine.backward_passes import BackwardPasses
from hvd_gossip.torch.engine.parameters import OptimizerParameters
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.utils.replaced_attributes import replacing
from hvd_gossip.utils.tensors import FormCache

__all__ = ["Cause", "ClipCall", "Norm", "PlainLoop"]


class Cause(Enum):
    """What a script does that a plain loop does not."""

    PARAMETERS = "changes the trained parameters"
    OPTIMIZERS = "has a second optimizer for the same parameters"
    STATE = "writes to optimizer.state"
    WEIGHTS = "writes to the weights"
    PASSES = "skips a step, assigns gradients, or runs other backward passes than it has declared"
    CLIPPING = "does not clip all gradients of one optimizer by one clip_grad_norm_ or _value_, with a fixed limit"
    EDIT = "edits the gradients"


class Norm(NamedTuple):
    """The norm by which a script clips, and its order, which is None if the script has computed it itself."""

    value: Tensor
    type: float | None


class ClipCall(NamedTuple):
    """A call of PyTorch's clipping. It clips by value if it has no type of norm."""

    limit: float
    norm_type: float | None

    def apply(self, parameters: Sequence[Tensor], norm: Tensor | None) -> None:
        """Clip the gradients of some parameters, which have this norm."""
        if norm is None:
            torch.nn.utils.clip_grad_value_(parameters, self.limit)
        else:
            torch.nn.utils.clip_grads_with_norm_(parameters, self.limit, norm)


class PlainLoop:
    """Watches the gradients from the point at which the mean is due until the step, and takes over their clipping.

    Attributes:
        defers_mean: Whether the gradients stay this rank's own until the step. All ranks change it together.
        compares_values: Whether to look for edits through `data`, which takes two passes over the gradients.
        unread_edit: Whether `find_causes` has found such an edit, if only a GPU knows that yet.
        is_clipping: Whether it is inside one of PyTorch's clipping functions itself.
        last_call: The clipping of the last step in which this rank had a gradient.
        factor: The factor that has clipped the last mean.
        usual_norm: See `bounded_factor`.
    """

    def __init__(self, parameters: OptimizerParameters, passes: BackwardPasses) -> None:
        self._parameters = parameters
        self._passes = passes
        self.defers_mean = False
        self.compares_values = False
        self.last_call: ClipCall | None = None
        self.factor: Tensor | float = 1.0
        self.usual_norm: Tensor | float = 0.0
        self._knows_last_call = False
        self.is_clipping = False
        self._plans = FormCache[Plan]()
        self.restart()

    def restart(self) -> None:
        """Begin the next step."""
        self._causes: set[Cause] = set()
        self._stamps: Stamps | None = None
        self._fingerprints: list[Fingerprints] = []
        self.unread_edit: Tensor | bool = False
        self._call: ClipCall | None = None
        self._has_watched_pass = False
        self._has_clipped = False
        self._deferred: list[Tensor] = []
        self._own_norm: Tensor | None = None
        self._are_assigned = False
        self._has_gradients = False

    def note(self, cause: Cause) -> None:
        """Note that this step is not plain."""
        self._causes.add(cause)

    def note_new_gradients(self) -> None:
        """Note that a backward pass begins, or that the script resets the gradients."""
        if self._has_watched_pass:
            self.note(Cause.PASSES)
        else:
            # The script may have read the norm of the last step's gradients.
            self.stop_watching()
            self._are_assigned = False

    def stop_watching(self) -> None:
        """Look for no edits of the gradients so far."""
        self._stamps = None
        self._fingerprints = []

    def note_own_gradients(self) -> None:
        """Look at this rank's gradients just before the mean is due. Without a batch, it has none."""
        if not (self._stamps or self._passes.is_unused):
            self._are_assigned = any(parameter.grad is not None for parameter in self._parameters.wholes)

    def watch(self) -> None:
        """Note that the gradients are the mean, or would be if it were not deferred."""
        self._has_watched_pass |= self._passes.is_unused
        if not self._stamps:
            self._remember()

    def _remember(self) -> None:
        self._stamps = Stamps(self._parameters.wholes)
        self._take_fingerprints()

    def _take_fingerprints(self) -> None:
        if self.compares_values:
            gradients = [parameter.grad for parameter in self._parameters.tensors]
            self._fingerprints.append(take_fingerprints(gradients, self._plans))

    def _look(self) -> None:
        assert self._stamps is not None
        if self._stamps.have_changed:
            self.note(Cause.EDIT)
        self._take_fingerprints()

    @contextmanager
    def allowing_writes(self) -> Iterator[None]:
        """Return the context of an edit that a plain loop may make."""
        if not self._stamps or Cause.EDIT in self._causes:
            yield
            return
        self._look()
        try:
            yield
        finally:
            self._remember()

    # Clipping

    def take_clipping(self, parameters: Sequence[Tensor], limit: float, norm: Norm | None) -> bool:
        """Clip the mean now, or once it has arrived. Return False if the caller has to clip the gradients itself."""
        given = [parameter for parameter in parameters if parameter.grad is not None]
        is_plain = not self._has_clipped and self._is_whole(given) and (norm is None or norm.type is not None)
        self._has_clipped = True
        if not is_plain:
            self.note(Cause.CLIPPING)
            return False
        self._call = ClipCall(limit, norm and norm.type)
        if self.defers_mean:
            self._deferred = given
            self._own_norm = norm and norm.value
        else:
            with self.allowing_writes():
                self._clip(self._call, given, norm and norm.value)
        return True

    def _is_whole(self, parameters: Sequence[Tensor]) -> bool:
        # Scripts often pass only the parameters with a gradient, which differ between ranks.
        own = wholes_of(parameters_of(self._parameters.optimizer))
        return set(map(id, parameters)) == {id(parameter) for parameter in own if parameter.grad is not None}

    def _clip(self, call: ClipCall, parameters: Sequence[Tensor], norm: Tensor | None) -> None:
        with replacing(self, "is_clipping", True):
            call.apply(parameters, norm)
        self.factor = 1.0 if norm is None else clip_factor(whole_norm(norm), call.limit)

    def clip_mean(self, call: ClipCall | None, tensors: Sequence[Tensor]) -> None:
        """Apply a deferred call to the gradients of some tensors."""
        self.factor = 1.0
        if call is None or not (tensors := [tensor for tensor in tensors if tensor.grad is not None]):
            return
        gradients: list[Any] = [tensor.grad for tensor in tensors]
        norm = None if call.norm_type is None else torch.nn.utils.get_total_norm(gradients, call.norm_type)
        self._clip(call, tensors, norm)

    def read_norm(self, parameters: Sequence[Tensor], limit: float, norm: Tensor) -> bool:
        """Make a call whose limit is so high that the script only wants the norm. Return as `take_clipping` does."""
        if self._causes or not self._is_whole([p for p in parameters if p.grad is not None]):
            self.note(Cause.CLIPPING)
            return False
        with self.allowing_writes(), replacing(self, "is_clipping", True):
            ClipCall(limit, None).apply(parameters, norm)
        return True

    def clipping_ahead(self, scale: int) -> tuple[Tensor | float, float | None]:
        """Return the factor and the largest value of the gradient with which this rank looks ahead."""
        call = self._call
        if call is None or self._own_norm is None:
            return scale, call and OUTLIER_RATIO * call.limit
        norm = whole_norm(self._own_norm) * scale
        last, usual = (like(norm, value) for value in (self.factor, self.usual_norm))
        factor, self.usual_norm = bounded_factor(norm, last, usual, call.limit)
        return factor * scale, None

    def stop_deferring(self) -> None:
        """Let a deferred call clip this rank's own gradients after all, because the step may not get their mean."""
        self.defers_mean = False
        self.clip_mean(self._call, self._deferred)
        self._deferred = []

    # The step

    def forget_steps(self) -> None:
        """Note that a state is loaded, which the steps so far say nothing about."""
        self.restart()
        self._knows_last_call = False

    def load(self, last_call: ClipCall | None, factor: float, usual_norm: float) -> None:
        """Continue from a saved state, in the middle of the step that follows it."""
        self.last_call = last_call
        self._knows_last_call = True
        self.usual_norm = usual_norm
        # Otherwise the mean of this step has been clipped already.
        if self.defers_mean:
            self.factor = factor

    def close(self, is_idle: bool) -> None:
        """Look at the gradients for the last time, before the step changes them."""
        if is_idle:
            return
        self.note_own_gradients()
        self._has_gradients = self._passes.is_unused or self._are_assigned
        if self._stamps:
            self._look()
        self._stamps = None

    def find_causes(self) -> set[Cause]:
        """Return all that was not plain about this step. A rank without gradients clips as it did the last time."""
        passes = self._passes
        # Each stretch between two allowed edits has given a pair.
        is_edited = compare_fingerprints(self._fingerprints[::2], self._fingerprints[1::2], waits=not self.defers_mean)
        if isinstance(is_edited, Tensor):
            self.unread_edit = is_edited
        elif is_edited:
            self.note(Cause.EDIT)
        if passes.is_superseded:
            self.note(Cause.OPTIMIZERS)
        if self._are_assigned or passes.is_captured:
            self.note(Cause.PASSES)
        if passes.warnings.has_clipped_locally:
            self.note(Cause.CLIPPING)
        if self._has_gradients:
            if self._knows_last_call and self._call != self.last_call:
                self.note(Cause.CLIPPING)
            self.last_call = self._call
            self._knows_last_call = True
        return self._causes


def whole_norm(norm: Any) -> Tensor:
    """Return a norm, also that of sharded gradients, as a plain tensor of at least 32 bits."""
    whole = norm.full_tensor() if hasattr(norm, "full_tensor") else norm
    return whole.to(accumulation_dtype(whole.dtype))


def like(norm: Tensor, value: Tensor | float) -> Tensor:
    return value.to(norm) if isinstance(value, Tensor) else torch.full_like(norm, value)
