"""The interface of gossip's two kinds of average, and the exact kind. `anchor.py` has the few-bit kind."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from hvd_gossip.algorithms.feedback.controller import Plan
from hvd_gossip.mixing.base import Average, Buffers, Mixer, copies, mix_last, set_partition, start_delayed
from hvd_gossip.mixing.kernels.updates import Corrections
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.mixing.writes import EarlyAverage, repeat_average

__all__ = ["Averages", "GroupAverages"]


class Averages(ABC):
    """Averages the parameters x as a plan says, and owns the average that one step leaves to the next.

    A step calls `begin_step`, then `finish` if an average arrives, `prepare`, `start` if it averages, and `end_step`.

    Attributes:
        slots: the places of the parameters in x.
    """

    slots: Sequence[Slot] = ()

    @property
    def checksum(self) -> int:
        """A number that is the same on all ranks unless their states disagree."""
        return 0

    @property
    def has_rounded(self) -> bool:
        """Whether rounding keeps the replicas apart even after an average of all of them."""
        return False

    def begin_step(self, x: Buffers) -> None:  # noqa: B027
        """Look at x as the script has left it."""

    @abstractmethod
    def finish(self, x: Buffers, plan: Plan, mixer: Mixer) -> None:
        """Apply the average that the last step has started."""

    @abstractmethod
    def prepare(self, plan: Plan, mixer: Mixer) -> bool:
        """Choose the groups of this step's average, and return whether `start` will change x."""

    @abstractmethod
    def start(self, x: Buffers, plan: Plan, mixer: Mixer) -> None:
        """Start this step's average. Unless it is delayed, x holds its result when the script next uses x."""

    def adopt(self, corrections: Corrections) -> np.ndarray:
        """Take the corrections that the next average can apply in its own pass over x. Return the remaining factors."""
        return corrections.factors

    def end_step(self, x: Buffers) -> None:  # noqa: B027
        """Look at x as the step leaves it."""

    def report(self, step: int) -> Tensor | None:
        """Return a number whose mean over all replicas `receive` gets along with this step's measurement, or None."""
        return None

    def receive(self, step: int, mean: float) -> None:  # noqa: B027
        """Take the mean of what the replicas have reported in a step."""

    def suspend(self) -> None:  # noqa: B027
        """Before the mixer cancels its work, keep what `finish` needs to give the same result."""

    def accept_replaced(self) -> None:  # noqa: B027
        """Note that all ranks have replaced parameters after `suspend`."""

    @abstractmethod
    def reset(self) -> None:
        """Wait for the pending work, and forget everything. All ranks do this in the same step, or before they meet."""

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return this process's entries for the state of the feedback loop. A rank may call this alone."""

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Before the first step, continue where `state_dict` was taken. The entries may be missing."""


class GroupAverages(Averages):
    """Exact averages within groups.

    A delayed average starts from a copy of x if the mixer can run it in the background, and otherwise only in `finish`.
    If it is suspended or the job restarts, `finish` repeats it from that copy, so that later writes count as later.
    """

    def __init__(self) -> None:
        self._running: EarlyAverage | None = None
        self._source: Buffers = ()

    def finish(self, x: Buffers, plan: Plan, mixer: Mixer) -> None:
        assert plan.arriving
        running = self._running
        source = self._source
        self._running = None
        self._source = ()
        if running and running.work.is_pending:
            running.apply(x, mixer.traffic)
        else:
            set_partition(mixer, plan.arriving.round, plan.arriving.level)
            repeat_average(mixer, x, source, self.slots)

    def prepare(self, plan: Plan, mixer: Mixer) -> bool:
        if plan.averages:
            set_partition(mixer, plan.groups.round, plan.groups.level)
        return plan.averages_now

    def start(self, x: Buffers, plan: Plan, mixer: Mixer) -> None:
        if not plan.is_delayed:
            mix_last(mixer, x)
        elif work := start_delayed(mixer, Average(x)):
            self._running = EarlyAverage(work, self.slots)

    def _copy_source(self) -> Buffers:
        if self._running and self._running.work.is_pending:
            return copies(self._running.work.source)
        # Nothing writes to this one, which is a copy already.
        return self._source

    def suspend(self) -> None:
        self._source = self._copy_source()

    def accept_replaced(self) -> None:
        self._source = ()

    def reset(self) -> None:
        if self._running:
            self._running.work.discard()
        self._running = None
        self._source = ()

    def state_dict(self) -> dict[str, Any]:
        return {"source": self._copy_source() or None}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._source = state.get("source") or ()
