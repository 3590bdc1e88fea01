"""What it takes to undo a mean: this rank's own gradients, and the sizes and errors from before it."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from hvd_gossip.mean_gradients.edits import WatchedGradients
from hvd_gossip.mean_gradients.reducer import Reducer
from hvd_gossip.utils.tensors import is_packed

__all__ = ["TentativeMean", "copy_gradients"]


class TentativeMean:
    """Is created just before a reducer writes a mean."""

    def __init__(self, reducer: Reducer) -> None:
        self._parameters = reducer.buckets.parameters
        self._originals = [parameter.grad for parameter in self._parameters]
        self._copies = copy_gradients(self._parameters)
        self._restore_state = reducer.remember()
        self._means = WatchedGradients(self._parameters)

    def watch(self) -> None:
        """Note that the mean has been written."""
        self._means.add(range(len(self._parameters)))

    def undo(self) -> bool:
        """Restore the reducer's state. Restore the gradients and return True, unless the script has changed them."""
        self._restore_state()
        if self._means.find_changed():
            return False
        for parameter, original, copy in zip(self._parameters, self._originals, self._copies, strict=True):
            # The script may hold the original tensors. The mean is written only into packed ones.
            if original is not None and copy is not None and is_packed(original):
                original.data.copy_(copy)
            parameter.grad = original
        return True


def copy_gradients(parameters: Sequence[Tensor]) -> list[Tensor | None]:
    """Return a copy of the gradient of each parameter that has one."""
    return [None if parameter.grad is None else parameter.grad.clone() for parameter in parameters]
