"""The handle of an average that may run in the background, like `torch.distributed.Work`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor

__all__ = ["Buffers", "Work"]

Buffers = Sequence[Tensor]
"""A point in parameter space: one contiguous tensor for each dtype and device."""


class Work:
    """An average that `Mixer.start` has started.

    A rank may wait for it, or discard it, without the other ranks. They only have to start the same average.

    Attributes:
        source: the values from which the average started.
        result: the buffers that hold the average once `wait` has returned.
        is_pending: whether `wait` or `discard` still has to be called. Mixers that cannot work in the background
            return a `Work` that is already complete.
    """

    def __init__(self, source: Buffers, result: Buffers, is_pending: bool = False) -> None:
        self.source = source
        self.result = result
        self.is_pending = is_pending
        self._callbacks: list[Callable[[Buffers], None]] = []

    def wait(self) -> Buffers:
        """Block until the average is complete, and return it."""
        if self.is_pending:
            self.is_pending = False
            self._finish()
            while self._callbacks:
                self._callbacks.pop(0)(self.result)
        return self.result

    def wait_until(self, buffer: int, length: int) -> bool:
        """Block until the first `length` values of one buffer of the result are ready.

        Returns:
            False if the exchange ended without reporting them. Call `wait` in that case.
        """
        return not self.is_pending

    def discard(self) -> None:
        """Let the exchange end, because other ranks rely on it, and drop its result and its callbacks."""
        if self.is_pending:
            self.is_pending = False
            self._callbacks.clear()
            self._drop()

    def then(self, callback: Callable[[Buffers], None]) -> None:
        """Call a function with the result at the end of `wait`, or now if the average is already complete."""
        if self.is_pending:
            self._callbacks.append(callback)
        else:
            callback(self.result)

    def _finish(self) -> None:
        """Wait for the exchange, and make `result` valid."""

    def _drop(self) -> None:
        """Wait for the exchange only."""
