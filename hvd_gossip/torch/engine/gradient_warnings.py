"""Errors and warnings about scripts that take their own gradient for the mean, or the other way round."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import torch.distributed as dist
from torch import Tensor

from hvd_gossip.comm.runtime.stall import rank_list
from hvd_gossip.mean_gradients.agreement import Clipping, Mistakes
from hvd_gossip.utils.torch_internals import find_data_parallel, has_averaged, version_of
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["GradientWarnings", "describe_mistake", "have_changed", "versions_of"]

Versions = list[tuple[Tensor, int, int]]

REMEDIES = (
    "To edit the mean, call optimizer.synchronize() first. To edit each rank's own gradient, set "
    "backward_passes_per_step above the number of backward passes."
)
EDITED = (
    "The gradients were changed before they were averaged. To change or clip the mean, call optimizer.synchronize() "
    "first, and then step with `with optimizer.skip_synchronize(): optimizer.step()`."
)
USED_AS_OWN = (
    "PyTorch's functions for norms and clipping have replaced the gradients by their mean over all ranks, but the "
    f"script uses them as if they were its own, as in clipping per sample. {REMEDIES}"
)
REPEATED = (
    "The script clips the mean gradient and then runs more backward passes, so each step averages several times. To "
    "clip only the accumulated mean, clip once, after the last pass."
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


def describe_mistake(mistakes: Mistakes, names: Mapping[int, str]) -> str | None:
    """Return the error message of a step, if it has one. `names` has the parameters' names by id."""
    if mistakes.uneven_clipping:
        return describe_uneven_clipping(mistakes.uneven_clipping)
    if mistakes.has_short_group:
        return SHORT_GROUP
    if mistakes.uses_mean_as_own:
        return USED_AS_OWN
    if mistakes.edited is None:
        return None
    name = names.get(id(mistakes.edited), "a parameter")
    return (
        f"The gradient of {name} was edited before it was averaged, and not by the same factors or terms on all ranks. "
        f"{REMEDIES}"
    )


def describe_uneven_clipping(by_rank: Sequence[Clipping | None]) -> str:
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
    """

    def __init__(self) -> None:
        self.expects_mean = False
        self.clips_only_mean = False
        self._given: set[str] = set()
        self._versions: Versions = []
        self._local_clips: set[int] = set()
        self._has_clipped_short_group = False
        self._read: Versions = []
        self._has_used_mean = False
        self._repeats = False
        self._has_repeated = True

    def warn(self, message: str) -> None:
        """Give a warning, unless that has been done before."""
        if message not in self._given:
            self._given.add(message)
            warn_user(message)

    def warn_of_data_parallel(self, parameters: Sequence[Tensor], size: int) -> None:
        """Warn if DistributedDataParallel has averaged over so many ranks. Over fewer, it may be meant to."""
        if size > 1 and parameters and dist.is_available() and dist.is_initialized():
            models = find_data_parallel(parameters[0])
            if any(has_averaged(model) and model.process_group.size() >= size for model in models):
                self.warn(TWICE)

    def watch(self, parameters: Iterable[Tensor]) -> None:
        """Remember the gradients of these parameters, and of no others."""
        self._versions = versions_of(parameters)

    def warn_if_changed(self) -> None:
        """Warn if one of them was replaced, or PyTorch has counted a write to it."""
        if have_changed(self._versions):
            self.warn(EDITED)

    def note_norm(self, parameters: Iterable[Tensor]) -> None:
        """Note that the script has read a norm, with which it may clip by hand."""
        self._read = self._read or versions_of(parameters)

    def forget_norm(self) -> None:
        """Do not take later changes of the gradients for clipping."""
        self._read = []

    def has_clipped_by_hand(self) -> bool:
        """Return whether the gradients have changed since a norm was read after the last backward pass."""
        read = self._read
        self.forget_norm()
        return have_changed(read)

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

    def note_use_of_mean(self) -> None:
        """Note that the script clips, edits or discards a mean that it has not asked for."""
        self._has_used_mean = True
        self._repeats |= bool(self._local_clips)

    def note_pass(self) -> None:
        """Note that a backward pass begins between two steps."""
        self._repeats |= self._has_used_mean
        self.forget_norm()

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
        """Warn about the clipping of this step."""
        is_habit = self.repeats_clipping
        self.expects_mean |= self._has_used_mean
        self.clips_only_mean = (self.clips_only_mean or self._has_used_mean) and not self._local_clips
        has_clipped_short_group = self._has_clipped_short_group or self._clips_locally
        self._has_repeated = self._repeats
        self.forget_clipping()
        self._has_clipped_short_group = has_clipped_short_group
        if is_habit:
            self.warn(REPEATED)

    def forget_clipping(self) -> None:
        """Let the clipping so far cause no further error."""
        self._has_clipped_short_group = False
        self._repeats = False
        self._has_used_mean = False
        self._local_clips.clear()


def versions_of(parameters: Iterable[Tensor]) -> Versions:
    """Return what `have_changed` compares the gradients with."""
    return [(p, id(gradient), version_of(gradient)) for p in parameters if (gradient := p.grad) is not None]


def have_changed(versions: Versions) -> bool:
    """Return whether a gradient was replaced, or PyTorch has counted a write to it."""
    before = [entry for entry in versions if entry[0].grad is not None]
    after = versions_of([entry[0] for entry in before])
    return [entry[1:] for entry in before] != [entry[1:] for entry in after]
