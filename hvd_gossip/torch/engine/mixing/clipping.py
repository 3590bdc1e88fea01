"""Lets ranks that step with their own SGD gradients clip them by the factor that clips the mean gradient.

Each call of `clip_grad_norm_` averages the ranks' sketches, so whatever the script does afterwards sees allreduce's
factor. A rank without data makes no call, and a script that never clips must not get a barrier. So the ranks *meet*
by a header of three flags: in each call, at the start of a step, and again before its update, since a closure or a hook
may clip too.

A rank that has no call to make *leaves* without waiting, unless it knows that the script clips. If it stays, it
contributes zeros to the calls of the others. Each of the two rounds of a step ends with the first meeting that some
rank has left or in which no rank calls, so all ranks take part in the same number of meetings.

A rank that has joined is asked for each call, since the script may clip for other optimizers before it steps.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import clipping
from hvd_gossip.algorithms.feedback.statistics import real_length
from hvd_gossip.algorithms.feedback.trained import wholes_of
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
CALLS_PER_STEP = 1 << 20
"""Ranks may make different numbers of calls, so each step rounds their count up to a multiple of this."""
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
        self._is_outlier: Tensor | bool = False
        self._watched_pass = 0
        self.follow_parameters()

    def follow_parameters(self) -> None:
        """Check the gradients of the parameters that are trained now."""
        self._edits = EditCheck(Buckets(self._runner.parameters.tensors, part=1), self._headers.ranks)
        self._runner.gradient_probe.restrict(self._edits)
        self._parameters = self._runner.gradient_probe.clipped_together()
        self._wholes = wholes_of(self._parameters)
        self._indices = {id(whole): index for index, whole in enumerate(self._wholes)}
        self._starts = [0, *accumulate(map(real_length, self._parameters))]

    @property
    def checks_edits(self) -> bool:
        """Whether the next step checks what the script has done to its gradients."""
        step = self._runner.step_count
        is_due = self._is_first_step or step.bit_count() <= 1 or step % CHECK_STEPS == 0
        return is_due and self._runner.may_edit_gradients

    def watch_gradients(self) -> None:
        """Sample the gradients after the last backward pass."""
        self._watched_pass = self._runner.backward_passes.count
        self._edits.watch()

    def clip(self, clip: Clip | None, average: Average) -> None:
        """Scale the gradients so that a call, which is about to apply its own factor, applies the common one.

        A rank that has joined passes None for the call of the others.
        """
        self._runner.meetings.count()
        self._has_called |= clip is not None
        self._is_round_over = self._is_round_over or self._meet(Flags(calls=clip is not None)).leaves
        if self._is_round_over:
            # Some rank does not know yet that the script clips, so this one keeps its own factor.
            self._edits.forget()
        elif clip is None:
            self._contribute_zeros(average)
        else:
            self._scale_gradients(clip, average)

    def _scale_gradients(self, clip: Clip, average: Average) -> None:
        # A script may make a call for each tensor, so only the range of its parameters is visited.
        indices = [self._indices[key] for key in clip.ids if key in self._indices]
        span = slice(min(indices, default=0), max(indices, default=0) + 1)
        parameters = self._parameters[span]
        pairs = zip(parameters, map(id, self._wholes[span]), strict=True)
        gradients = [parameter.grad if key in clip.ids else None for parameter, key in pairs]
        like = accumulator_for(self._parameters)
        norm = self._runner.gradient_probe.whole_norm(clip).to(like)
        sums = clipping.sketch(matrices_of(parameters, gradients, like), like.dtype, self._starts[span.start])
        # A gradient of zero is no outlier, and so tells the factor of the others.
        norms = torch.stack([norm, like])
        factor, common = self._common_factors(clipping.report(sums, norms[:1], clip.limit), norms, average)
        self._is_outlier = self._is_outlier | (factor < common)
        # A gradient that is not finite is left to PyTorch.
        ratio = (factor / clipping.clip_factor(norm, clip.limit)).nan_to_num(1.0, 1.0)
        scale([gradient for gradient in gradients if gradient is not None], ratio)

    def _contribute_zeros(self, average: Average) -> None:
        zero = accumulator_for(self._parameters)
        self._common_factors(zero.new_zeros(1, clipping.REPORT_LENGTH), zero, average)
        if not self._has_called:
            # A script may clip only if its own norm is large.
            self._edits.forget()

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
            self._contribute_zeros(average)

    def before_update(self, average: Average, skips: bool) -> None:
        """Finish the last round of a step.

        Args:
            average: averages the sketches.
            skips: whether this rank takes no step, because its gradients have overflowed.

        Raises:
            ValueError: on every rank, if the script has clipped in another way.
        """
        passes = self._runner.backward_passes
        clips_own = self._runner.gradient_probe.clips_own
        if skips or clips_own or passes.count != self._watched_pass or passes.is_captured:
            self._edits.forget()
        self._edits.look()
        anyone = self.finish_round(average, self._edits.has_seen_edit)
        clipped = None
        if anyone.has_edited and not anyone.leaves:
            if self._is_outlier:
                self._edits.forget()
            factor = loss_scale(self._runner.user_optimizer)
            clipped = self._guard(partial(self._edits.find_own_clipping, 1.0 if factor is None else float(factor)))
        self._end_step()
        if clipped is not None:
            raise collective_error(CLIPPED_APART.format(self._runner.parameters.names.get(id(clipped), "a parameter")))

    def _end_step(self) -> None:
        if self.checks_edits:
            self._edits.end_step()
        meetings = self._runner.meetings
        meetings.step_count += CALLS_PER_STEP - meetings.step_count % CALLS_PER_STEP
        self._is_first_step = False
        self._is_outlier = False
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

    def _common_factors(self, report: Tensor, norms: Tensor, average: Average) -> Tensor:
        average(report.view(-1))
        return clipping.common_factors(report, norms, self._runner.gradient_probe.add_shards)


def accumulator_for(parameters: Sequence[Tensor]) -> Tensor:
    """Return a scalar with the device and the dtype of the sketches."""
    return parameters[0].new_zeros((), dtype=accumulation_dtype(parameters[0].dtype.to_real()))


def matrices_of(parameters: Sequence[Tensor], gradients: Sequence[Tensor | None], like: Tensor) -> list[Tensor]:
    """Return gradients as rows. Zeros keep the places of missing ones, so that all ranks' values align."""
    matrices = []
    for parameter, gradient in zip(parameters, gradients, strict=True):
        values = like.expand(real_length(parameter)) if gradient is None else real(gradient).to(like.device)
        matrices.append(values.reshape(1, -1))
    return matrices


def scale(gradients: Sequence[Tensor], factor: Tensor) -> None:
    """Multiply gradients on any devices by a factor."""
    for device in {gradient.device for gradient in gradients}:
        torch._foreach_mul_([gradient for gradient in gradients if gradient.device == device], factor.to(device))


def own_factor(probe: GradientProbe) -> Tensor | None:
    """Return the factor by which the script has first clipped this step's gradient, or None if it has not."""
    clip = probe.first_clip
    return None if clip is None else clipping.clip_factor(probe.whole_norm(clip), clip.limit)
