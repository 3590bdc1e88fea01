"""Warnings about scripts that change their own gradient where others change the mean, or the other way round."""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor

from hvd_gossip.utils.torch_internals import version_of
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["EDITED", "USED_AS_OWN", "GradientWarnings"]

ON_PURPOSE = (
    "To work on each rank's own gradients with the default method, set backward_passes_per_step above the number of "
    "backward passes."
)
EDITED = (
    "The gradients were changed before they were averaged. To change or clip the mean, call optimizer.synchronize() "
    f"first, and then step with `with optimizer.skip_synchronize(): optimizer.step()`. {ON_PURPOSE}"
)
USED_AS_OWN = (
    "PyTorch's functions for norms and clipping have replaced the gradients by their mean over all ranks, but the "
    f"script uses them as if they were its own, as in clipping per sample. {ON_PURPOSE} If you do want the mean, call "
    "optimizer.synchronize() first."
)
SHORT_GROUP = (
    "This step had fewer backward passes than backward_passes_per_step, so this rank has clipped its own gradients. "
    "To clip their mean, call optimizer.synchronize() before clipping."
)


class GradientWarnings:
    """Gives each warning once.

    Attributes:
        expects_mean: whether the script has clipped the mean in an earlier step.
    """

    def __init__(self) -> None:
        self.expects_mean = False
        self._given: set[str] = set()
        self._versions: list[tuple[Tensor, int, int]] = []
        self._local_clips: set[int] = set()
        self._has_used_mean = False
        self._repeats = False
        self._has_repeated = True

    def warn(self, message: str) -> None:
        """Give a warning, unless that has been done before."""
        if message not in self._given:
            self._given.add(message)
            warn_user(message)

    def watch(self, parameters: Iterable[Tensor]) -> None:
        """Remember the gradients of these parameters, and of no others."""
        self._versions = [(p, id(g), version_of(g)) for p in parameters if (g := p.grad) is not None]

    def warn_if_changed(self) -> None:
        """Warn if one of them was replaced, or PyTorch has counted a write to it."""
        for parameter, key, version in self._versions:
            gradient = parameter.grad
            if gradient is not None and (id(gradient) != key or version_of(gradient) != version):
                self.warn(EDITED)
                return

    def note_local_clipping(self, backward_pass: int) -> None:
        """Note that the script clips its own gradients after the pass with this number."""
        self._local_clips.add(backward_pass)

    def note_use_of_mean(self) -> None:
        """Note that the script clips, edits or discards a mean that it has not asked for."""
        self._has_used_mean = True
        self._repeats |= bool(self._local_clips)

    def note_pass(self) -> None:
        """Note that a backward pass begins between two steps."""
        self._repeats |= self._has_used_mean

    def end_step(self) -> None:
        """Warn about the clipping of this step."""
        # A batch that is skipped for its norm looks the same, but does not come before two steps in a row.
        is_habit = self._repeats and self._has_repeated
        is_short = self.expects_mean and len(self._local_clips) == 1 and not self._has_used_mean
        self.expects_mean |= self._has_used_mean
        self._has_repeated = self._repeats
        self._repeats = False
        self._has_used_mean = False
        self._local_clips.clear()
        if is_habit or is_short:
            self.warn(USED_AS_OWN if is_habit else SHORT_GROUP)
