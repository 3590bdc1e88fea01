"""Errors and warnings about scripts that take their own gradient for the mean, or the other way round."""

from __future__ import annotations

from collections.abc import Sequence

import torch.distributed as dist
from torch import Tensor

from hvd_gossip.comm.runtime.stall import rank_list
from hvd_gossip.mean_gradients.stamps import REMOVED, Stamps
from hvd_gossip.mean_gradients.votes import Clipping, Mistake
from hvd_gossip.utils.torch_internals import find_data_parallel, has_averaged
from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "MISTAKES",
    "OWN_NORM",
    "SCALES_DIFFER",
    "SHORT_GROUP",
    "UNDECLARED",
    "USED_AS_OWN",
    "GradientWarnings",
    "describe_uneven_clipping",
]

SIGNS = 1024
"""The number of entries of each gradient by which a replaced mean is recognized."""

MISTAKES = {
    Mistake.UNEVEN_PASSES: (
        "Some ranks have run a further backward pass, while others have gone on with the mean of the last one. Run a "
        "pass that only some ranks run inside `with optimizer.no_sync():`, and skip a step on all ranks or on none."
    ),
    Mistake.UNEVEN_DISCARD: (
        "Some ranks have discarded the mean gradient or replaced it, and others have kept it. Do the same on all "
        "ranks, or run a pass that a rank may discard alone inside `with optimizer.no_sync():`."
    ),
    Mistake.UNEVEN_EDIT: (
        "The ranks have edited the mean gradient differently. Make the same edit, with the same numbers, on all ranks. "
        "To edit each rank's own gradient, run the backward pass inside `with optimizer.no_sync():`. If a rank may "
        "have run fewer passes than backward_passes_per_step, call optimizer.synchronize() before the edit."
    ),
}
UNDECLARED = (
    "Several backward passes of a step each average the gradients. To send them only once, pass their number as "
    "backward_passes_per_step, or run all but the last one inside `with optimizer.no_sync():`."
)
OWN_NORM = (
    "clip_grads_with_norm_ would clip each rank's own gradients, because no backward pass has averaged them. Call "
    "optimizer.synchronize() before you take their norm, or clip inside `with optimizer.no_sync():`."
)
SCALES_DIFFER = (
    "The ranks have different loss scales, as they may after hvd.join() or late steps. All skip this update, and "
    "continue from the smallest scale."
)
EDITED = (
    "The gradients were changed before they were averaged. To change or clip the mean, call optimizer.synchronize() "
    "first, and then step with `with optimizer.skip_synchronize(): optimizer.step()`."
)
USED_AS_OWN = (
    "Each backward pass has replaced the gradients by their mean over all ranks, but the script clips them as if they "
    "were its own. To clip each sample, run these passes and their clipping inside `with optimizer.no_sync():`."
)
TWICE = (
    "DistributedDataParallel and DistributedOptimizer both average these parameters, so every step waits for all ranks "
    "and communicates twice. Remove one of them, or run all passes under model.no_sync(). With transformers, use "
    "GossipTrainer."
)
SHORT_GROUP = (
    "A step had fewer backward passes than backward_passes_per_step, so the ranks have clipped their own gradients. "
    "To clip their mean, call optimizer.synchronize() before clipping."
)


def describe_uneven_clipping(by_rank: Sequence[Clipping | None]) -> str:
    """Return the error message of a step in which only some ranks have clipped the mean."""
    parts = []
    for kind in sorted(set(filter(None, by_rank))):
        ranks = [rank for rank, own in enumerate(by_rank) if own == kind]
        what = "the mean" if kind.is_mean else "the local gradient"
        parts.append(f"{'ranks' if ranks[1:] else 'rank'} {rank_list(ranks)} ran {kind.passes} and clipped {what}")
    return (
        "The ranks have run different numbers of backward passes, so they clipped different gradients: "
        f"{'; '.join(parts)}. Call optimizer.synchronize() on every rank before clipping."
    )


class GradientWarnings:
    """Follows how a script clips its gradients, and gives each warning once.

    Attributes:
        expects_mean: whether the script has clipped the mean in an earlier step.
        clips_only_mean: whether the last step that clipped has clipped nothing else.
        has_data_parallel: whether a DistributedDataParallel averages the gradients too.
    """

    def __init__(self) -> None:
        self.expects_mean = False
        self.clips_only_mean = False
        self.has_data_parallel = False
        self._given: set[str] = set()
        self._stamps = Stamps(())
        self._local_clips: set[int] = set()
        self._has_clipped_short_group = False
        self._clipped: list[tuple[Tensor, Tensor]] = []
        self._has_used_mean = False
        self._repeats = False
        self._has_repeated = True

    def warn(self, message: str) -> None:
        """Give a warning, unless that has been done before."""
        if message not in self._given:
            self._given.add(message)
            warn_user(message)

    def look_for_data_parallel(self, parameters: Sequence[Tensor], size: int, warns: bool) -> None:
        """Look for a DistributedDataParallel that has averaged. Over fewer ranks than ours, it may be meant to."""
        if size > 1 and parameters and dist.is_available() and dist.is_initialized():
            models = list(filter(has_averaged, find_data_parallel(parameters[0])))
            self.has_data_parallel = bool(models)
            if warns and any(model.process_group.size() >= size for model in models):
                self.warn(TWICE)

    def watch(self, parameters: Sequence[Tensor]) -> None:
        """Remember the gradients of these parameters, and of no others."""
        self._stamps = Stamps(parameters)

    def warn_if_changed(self) -> None:
        """Warn if one of them was replaced, or PyTorch has counted a write to it."""
        if set(self._stamps.compare().writes) - {0, REMOVED}:
            self.warn(EDITED)

    def note_local_clipping(self, backward_pass: int) -> None:
        """Note that the script clips its own gradients after the pass with this number."""
        self._local_clips.add(backward_pass)

    def forget_local_clipping(self) -> None:
        """Note that this step's local clipping has been undone."""
        self._local_clips.clear()

    @property
    def has_clipped_locally(self) -> bool:
        """Whether the script has clipped its own gradients in this step."""
        return bool(self._local_clips)

    def note_clipped_mean(self, parameters: Sequence[Tensor]) -> None:
        """Note that the script clips the mean gradient of some parameters."""
        self._has_used_mean = True
        self._repeats |= bool(self._local_clips)
        if self.repeats_clipping:
            self._clipped = [(p, first_signs(p.grad)) for p in parameters if p.grad is not None]

    def note_pass(self) -> None:
        """Note that a backward pass begins between two steps."""
        self._repeats |= self._has_used_mean
        self._clipped = []

    def has_replaced_mean(self) -> bool:
        """Return whether the script has clipped several means, and then put another gradient in place of the last."""
        # Clipping per sample ends with a sum of the clipped gradients. Scaling and masking never change a sign.
        return any(p.grad is not None and (first_signs(p.grad) * signs < 0).any() for p, signs in self._clipped)

    @property
    def repeats_clipping(self) -> bool:
        """Whether backward passes have followed a clipped mean in this step, and in the last one if there was one."""
        # A batch that is skipped for its norm looks the same, but seldom comes before two steps in a row.
        return self._repeats and self._has_repeated

    @property
    def has_short_group(self) -> bool:
        """Whether one step has clipped this rank's own gradients once, and another one has clipped the mean."""
        # A resumed job may begin with the short group.
        return (self.expects_mean or self._has_used_mean) and (self._has_clipped_short_group or self._clips_locally)

    @property
    def _clips_locally(self) -> bool:
        return len(self._local_clips) == 1 and not self._has_used_mean

    def end_step(self) -> None:
        """Remember the clipping of this step."""
        self.expects_mean |= self._has_used_mean
        self.clips_only_mean = (self.clips_only_mean or self._has_used_mean) and not self._local_clips
        has_clipped_short_group = self._has_clipped_short_group or self._clips_locally
        self._has_repeated = self._repeats
        self.forget_clipping()
        self._has_clipped_short_group = has_clipped_short_group

    def forget_clipping(self) -> None:
        """Let the clipping so far cause no further error."""
        self._has_clipped_short_group = False
        self._repeats = False
        self._has_used_mean = False
        self._clipped = []
        self._local_clips.clear()


def first_signs(gradient: Tensor) -> Tensor:
    return gradient.detach().to_dense().flatten()[:SIGNS].real.sign()
