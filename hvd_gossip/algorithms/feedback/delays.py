"""The policy that decides which averages arrive one step late.

A delayed average leaves the replicas a whole local step apart. Along sharp directions of the loss, that distance can
grow several times in each step, faster than a measurement comes back. So delays begin like TCP's slow start: a blocking
average ends each *run* of delayed ones, and runs get longer only while the excess loss at their end is small.
After delays have failed, they back off: a trial that fails disturbs the model and saves almost no time.

A *ratio* is an excess loss as a multiple of its limit.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

__all__ = ["ALARM", "DELAY_WEIGHT", "Delays"]

ALARM = 4.0
"""A single measurement of this many times the limit is acted on without waiting for others."""
DELAY_WEIGHT = 4.0
"""Averages stay delayed up to this many times the limit, since a blocking step costs far more than a larger group."""
UNLIMITED_RUN = 16
"""Once runs may be this long, no blocking average ends them."""
REACTION_STEPS = 12
"""The most steps that an unlimited run goes on before a rise of the excess loss is measured and acted on."""
SHORT_RUN = 4
"""The length of runs after an unlimited one has slightly exceeded its limit."""
PAUSE_PER_RATIO = 8
"""Averages that block after failed delays, for each unit by which their ratio was too high. A trial delays two
averages, so failed trials add about a quarter of the limit to the mean excess loss."""


class Delays:
    """Limits the length of runs of delayed averages.

    Args:
        is_allowed: whether any average may be delayed.

    Attributes:
        run: the number of delayed averages since the last blocking one.
        max_run: the most that may be delayed in a row.
        pause: the number of averages until delays may be tried again.
    """

    def __init__(self, is_allowed: bool) -> None:
        self.is_allowed = is_allowed
        self.run = 0
        self.max_run = 0
        self.pause = 0
        self._first_ratio = 0.0

    @property
    def have_begun(self) -> bool:
        """Whether any averages are delayed at present."""
        return self.max_run > 0

    @property
    def are_unlimited(self) -> bool:
        """Whether all averages are delayed at present."""
        return self.max_run >= UNLIMITED_RUN

    @property
    def includes_next(self) -> bool:
        """Whether the next average is delayed."""
        return self.run < self.max_run or self.are_unlimited

    def count_average(self) -> None:
        """Advance to the next average."""
        self.run = self.run + 1 if self.includes_next else 0
        self.pause = max(0, self.pause - 1)

    def switch(self, ratio: float) -> bool:
        """Begin with delays or end an unlimited run, given the ratio with delays; return whether that has happened."""
        is_acceptable = ratio <= DELAY_WEIGHT
        if not self.is_allowed or self.pause or is_acceptable == self.have_begun:
            return False
        if is_acceptable:
            self.max_run = 1
        else:
            self.max_run = SHORT_RUN if ratio < 2 * DELAY_WEIGHT else 0
        return True

    def adjust(self, run: int, ratio: float) -> None:
        """Let runs be longer than a measured one whose ratio was small, and otherwise make them shorter."""
        if not run:
            return
        if run == 1:
            self._first_ratio = ratio
        if ratio > DELAY_WEIGHT:
            self.max_run = min(self.max_run, run - 1 if ratio < 2 * DELAY_WEIGHT else 0)
            return
        longer = run + 1 + run // 2
        added = longer - run if longer < UNLIMITED_RUN else REACTION_STEPS
        # With little gradient noise, the excess loss can be tiny and yet grow exponentially along a run.
        growth = ratio / self._first_ratio if self._first_ratio else 1.0
        if ratio * min(growth, 1e12) ** (added / max(1, run - 1)) <= ALARM * DELAY_WEIGHT:
            self.max_run = max(self.max_run, longer)

    def back_off(self, ratio: float, averages: int) -> None:
        """Start a pause after delays have ended with this ratio, when training has taken so many averages."""
        # Training changes fastest in the beginning, so an early failure says little about later steps.
        self.pause = int(min(PAUSE_PER_RATIO * (ratio - DELAY_WEIGHT), averages))

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""
        return {"run": self.run, "max_run": self.max_run, "pause": self.pause, "first_ratio": self._first_ratio}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken, which may have been in a job with other options."""
        self.run = state.get("run", 0)
        self.max_run = state.get("max_run", 0) if self.is_allowed else 0
        self.pause = state.get("pause", 0)
        self._first_ratio = state.get("first_ratio", 0.0)
