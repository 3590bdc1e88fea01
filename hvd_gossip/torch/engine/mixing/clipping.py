"""Lets ranks that step with their own SGD gradients clip them by the factor that clips the mean gradient.

Each call of `clip_grad_norm_` averages the ranks' sketches, so whatever the script does afterwards sees allreduce's
factor. A rank without data makes no call, and a script that never clips must not get a barrier. So the ranks *meet*
by a header of three flags: in each call, at the start of a step, and again before its update, since a closure or a hook
may clip too.

A rank that has no call to make *leaves* without waiting, unless it knows that the script clips. If it stays, it
contributes zeros to the calls of the others. Each of the two rounds of a step ends with the first meeting that some
rank has left or in which no rank calls, so all ranks take part in the same number of meetings.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import clipping
from hvd_gossip.algorithms.feedback.statistics import real_length
from hvd_gossip.comm.runtime import stall
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.headers import MAX_OPEN, Guard, Header, LateHeaders
from hvd_gossip.mean_gradients.buckets import Buckets
from hvd_gossip.mean_gradients.edit_check import EditCheck
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.mixing.kernels.tensor_lists import real
from hvd_gossip.torch.engine.base import Owner
from hvd_gossip.torch.engine.gradient_probe import Clip, GradientProbe
from hvd_gossip.torch.engine.non_finite import loss_scale

__all__ = ["CommonClipping", "own_factor"]

CHECK_STEPS = 16
"""Edits of the gradients are checked this often, and at each power of two. A check may wait for all ranks and a GPU."""
ADVICE = (
    " The ranks clip their gradients by a common factor, so clip_grad_norm_ and each step wait for all of them. Clip "
    "on every rank, or use algorithm='dpsgd'."
)
CLIPPED_APART = (
    "The gradient of {} was clipped or scaled, but not by the same factor on all ranks, so SGD would not take "
    "allreduce's steps. Use clip_grad_norm_ with the 2-norm, or algorithm='mean'. To clip each rank's own gradient, "
    "set backward_passes_per_step above the number of backward passes, or use algorithm='dpsgd'."
)

Average = Callable[[Tensor], None]
"""Replaces a vector by its mean over all replicas."""


class Flags(NamedTuple):
    """What a rank says in a meeting, or what at least one rank has said."""

    calls: bool = False
    leaves: bool = False
    has_edited: bool = False


class CommonClipping:
    """Takes the common factors, and refuses other ways of clipping. All ranks create it together.

    Args:
        world: the ranks, including those that hold other shards.
        guard: is given every call that needs other ranks.
        runner: has the parameters and the backward passes.
    """

    def __init__(self, world: World, guard: Guard, runner: Owner) -> None:
        self._headers = LateHeaders(world, guard)
        self._guard = guard
        self._runner = runner
        self._unread: deque[Header] = deque()
        self._is_first_step = True
        self._has_seen_call = False
        self._has_seen_edit = False
        self._has_called = False
        self._is_round_over = False
        self._watched_pass = 0
        self.follow_parameters()

    def follow_parameters(self) -> None:
        """Check the gradients of the parameters that are trained now."""
        self._edits = EditCheck(Buckets(self._runner.parameters.tensors, part=1), self._headers.ranks)
        self._runner.gradient_probe.restrict(self._edits)

    @property
    def checks_edits(self) -> bool:
        """Whether the next step checks what the script has done to its gradients."""
        step = self._runner.step_count
        is_due = self._is_first_step or step.bit_count() <= 1 or step % CHECK_STEPS == 0
        return is_due and self._runner.may_edit_gradients

    def watch_gradients(self) -> None:
        """Sample the gradients after the last backward pass."""
        self._watched_pass = self._runner.backward_passes.count
        self._edits.watch(has_fingerprints=False, is_due=True)

    def clip(self, clip: Clip, average: Average) -> None:
        """Scale the gradients so that a call, which is about to apply its own factor, applies the common one."""
        self._has_called = True
        self._is_round_over = self._is_round_over or self._meet(Flags(calls=True)).leaves
        if self._is_round_over:
            # Some rank does not know yet that the script clips, so this one keeps its own factor.
            self._edits.forget()
            return
        probe = self._runner.gradient_probe
        parameters = probe.clipped_together()
        like = accumulator_for(parameters)
        norm = probe.whole_norm(clip).to(like)
        sums = clipping.sketch(matrices_of(parameters, clip, like), like.dtype)
        factor = self._common_factor(clipping.report(sums, norm.view(1), clip.limit), norm, average)
        # A gradient that is not finite is left to PyTorch.
        ratio = (factor / clipping.clip_factor(norm, clip.limit)).nan_to_num(1.0, 1.0)
        scale([gradient for gradient in gradients_of(parameters, clip) if gradient is not None], ratio)

    def finish_round(self, average: Average, has_edited: bool = False) -> Flags:
        """Contribute to the remaining calls of other ranks, and return the result of the round's last meeting."""
        if self._is_round_over:
            self._is_round_over = False
            return Flags(leaves=True)
        expects_edit = self._has_seen_edit and self.checks_edits
        stays = self._is_first_step or self._has_seen_call or has_edited or expects_edit
        while True:
            anyone = self._meet(Flags(leaves=not stays, has_edited=has_edited))
            if anyone.leaves or not anyone.calls:
                return anyone
            like = accumulator_for(self._runner.gradient_probe.clipped_together())
            self._common_factor(like.new_zeros(1, clipping.REPORT_LENGTH), like, average)
            if not self._has_called:
                # A script may clip only if its own norm is large.
                self._edits.forget()

    def before_update(self, average: Average, skips: bool) -> None:
        """Finish the last round of a step.

        Args:
            average: averages the sketches.
            skips: whether this rank takes no step, because its gradients have overflowed.

        Raises:
            ValueError: on every rank, if the script has clipped in another way.
        """
        passes = self._runner.backward_passes
        if skips or passes.count != self._watched_pass or passes.is_captured:
            self._edits.forget()
        self._edits.look(changed=())
        anyone = self.finish_round(average, self._edits.has_seen_edit)
        clipped = None
        if anyone.has_edited and not anyone.leaves:
            factor = loss_scale(self._runner.user_optimizer)
            clipped = self._guard(partial(self._edits.find_own_clipping, 1.0 if factor is None else float(factor)))
        self._end_step()
        if clipped is not None:
            raise collective_error(CLIPPED_APART.format(self._runner.parameters.names.get(id(clipped), "a parameter")))

    def _end_step(self) -> None:
        if self.checks_edits:
            self._edits.end_step()
        self._is_first_step = False
        self._has_called = False

    def _meet(self, own: Flags) -> Flags:
        """Return what at least one rank has said. A rank that leaves knows only its own flags."""
        with stall.advising(ADVICE):
            header = self._headers.send(own._asdict(), {}, waits=not own.leaves)
        if header is None:
            # A rank has died, or this one is making up for steps that the others have taken.
            return Flags(leaves=True)
        self._unread.append(header)
        # A header may have arrived sooner, but what a rank knows must not depend on timing.
        while len(self._unread) > (MAX_OPEN if own.leaves else 0):
            earlier = self._unread.popleft()
            self._has_seen_call |= earlier.any("calls")
            self._has_seen_edit |= earlier.any("has_edited")
        return own if own.leaves else Flags(**header.flags())

    def _common_factor(self, report: Tensor, norm: Tensor, average: Average) -> Tensor:
        average(report.view(-1))
        return clipping.common_factors(report, norm, self._runner.gradient_probe.add_shards)[0]


def accumulator_for(parameters: Sequence[Tensor]) -> Tensor:
    """Return a scalar with the device and the dtype of the sketches."""
    return parameters[0].new_zeros((), dtype=accumulation_dtype(parameters[0].dtype.to_real()))


def gradients_of(parameters: Sequence[Tensor], clip: Clip) -> list[Tensor | None]:
    """Return the gradient of each parameter that a call has clipped, and None for the others."""
    pairs = zip(parameters, map(id, parameters), strict=True)
    return [parameter.grad if key in clip.ids else None for parameter, key in pairs]


def matrices_of(parameters: Sequence[Tensor], clip: Clip, like: Tensor) -> list[Tensor]:
    """Return the gradients of a call as rows. Zeros keep the places of the others, so that all ranks' values align."""
    device = like.device
    gradients: list[Any] = gradients_of(parameters, clip)
    for index, gradient in enumerate(gradients):
        if gradient is None:
            gradients[index] = like.expand(1, real_length(parameters[index]))
        elif gradient.dtype.is_complex or gradient.device != device:
            gradients[index] = real(gradient).to(device)
    return [gradient.reshape(1, -1) for gradient in gradients]


def scale(gradients: Sequence[Tensor], factor: Tensor) -> None:
    """Multiply gradients on any devices by a factor."""
    for device in {gradient.device for gradient in gradients}:
        torch._foreach_mul_([gradient for gradient in gradients if gradient.device == device], factor.to(device))


def own_factor(probe: GradientProbe) -> Tensor | None:
    """Return the factor by which the script has first clipped this step's gradient, or None if it has not."""
    clip = probe.first_clip
    return None if clip is None else clipping.clip_factor(probe.whole_norm(clip), clip.limit)
