"""Tells the user once if ranks spend much of their time waiting for slower ranks."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.utils.logs import get_logger

__all__ = ["Stragglers"]

logger = get_logger(__name__)

STEPS = 16
"""The ranks compare their times after so many steps."""
MAX_WAITING_PART = 0.2
MIN_SECONDS = 1.0
"""A shorter time says more about the machine's scheduler than about the ranks."""


class Stragglers:
    """Compares how long the ranks compute in each step. Unlike their waits, that does not depend on the network."""

    def __init__(self, ranks: CollectiveChecks) -> None:
        self._ranks = ranks
        self._step_begin = math.nan
        self._exchanging = 0.0
        self._steps: list[tuple[float, float]] = []
        self._waited = 0.0
        self._total = 0.0
        self._has_told = False

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """Do not count the time inside as computation."""
        begin = time.perf_counter()
        yield
        self._exchanging += time.perf_counter() - begin

    def end_step(self, has_data: bool) -> None:
        """Count a step, on all ranks together. It is left out if a rank has no data, as after `join`."""
        seconds = time.perf_counter() - self._step_begin if has_data else math.nan
        self._steps.append((seconds - self._exchanging, seconds))
        if len(self._steps) == STEPS:
            self._compare(np.array(self._steps, np.float32))
            self._steps = []
        self._step_begin = time.perf_counter()
        self._exchanging = 0.0

    def _compare(self, times: np.ndarray) -> None:
        slowest = np.nan_to_num(times[:, 0])
        self._ranks.reduce_in_place(slowest, times, "compare its step times (optimizer.step)")
        computing, totals = times.T / self._ranks.size
        waits = slowest - computing
        # One long pause, such as an evaluation on rank 0, is no straggler.
        counted = np.argsort(waits)[: np.isfinite(waits).sum()][:-1]
        self._waited += waits[counted].sum()
        self._total += totals[counted].sum()
        if self._total < MIN_SECONDS:
            return
        part = self._waited / self._total
        self._waited = 0.0
        self._total = 0.0
        if part > MAX_WAITING_PART and self._ranks.rank == 0 and not self._has_told:
            self._has_told = True
            logger.warning(
                f'ranks spend {part:.0%} of their time waiting for slower ranks. algorithm="gossip" helps if step '
                'times vary, and algorithm="adpsgd:gain=true" if some ranks are always slower.'
            )
