"""The decisions of `fit_to_link`: how often neighbors exchange, and how many bytes.

The controller has no clock, thread or communicator. It is given measurements and returns decisions.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from typing import NamedTuple

__all__ = ["LinkController", "Pace", "next_request"]

FIRST_BYTES = 1 << 16
"""The size that a rank requests before it has measured anything."""
MIN_BYTES = 1 << 12
"""The smallest size that it requests."""
BUSY_FRACTION = 0.5
"""The fraction of a period that an exchange should take. The rest is slack for ranks that are late."""
MIN_BUSY_FRACTION = 0.1
"""The lower limit of that fraction."""
WORK_FRACTION = 0.04
"""If steps spend more than this fraction of a long period on copying and adding values, exchanges shrink."""
LONG_SECONDS = 0.2
LONG_LATENCIES = 8
"""A long period lasts at least so many seconds and latencies, so that the start of an exchange does not matter."""
SHORT_LATENCIES = 4
"""A short period has room for two messages."""
DRIFT_BEGINS = 0.5
DRIFT_ENDS = 0.35
"""The correlations at which drift begins and ends. Chance gives 0.1, mildly non-IID data 0.65."""
POLLS = 5
"""Number of polls per exchange. Each one disturbs the computation."""
SOCKET_BYTES = 1 << 17
"""The thread also polls before a socket buffer of this size runs empty."""
FIRST_ROUNDS = 4
AGREEMENT_ROUNDS = 16
"""All ranks agree on the period after each of the first exchanges, and then at this interval."""


class Pace(NamedTuple):
    """What all ranks have agreed on.

    Attributes:
        period: the number of steps from one exchange to the next.
        drifts: whether the updates of the ranks keep differing in the same direction.
    """

    period: int
    drifts: bool


class LinkController:
    """Chooses the period of the exchanges, and the size that this rank requests from each neighbor.

    Args:
        latency: the longest latency that any rank has measured, in seconds.

    Attributes:
        pace: that of the current exchange. Updates are assumed to drift until the opposite has been measured.
        next_pace: the latest agreement, which applies from the next period on.
        round: the number of exchanges so far.
        step_seconds: the median duration of a step when the current exchange began.

    Example:
        >>> controller = LinkController(latency=0.001)
        >>> controller.next_pace = Pace(controller.long_period(step_seconds=0.1), drifts=False)
        >>> controller.count_step(0.1)
        True
        >>> controller.begin_exchange(worked=0.0)
        >>> controller.count_step(0.1), controller.count_step(0.1)
        (False, True)
    """

    def __init__(self, latency: float) -> None:
        self.pace = self.next_pace = Pace(1, True)
        self.round = 0
        self.step_seconds = LONG_SECONDS
        self._latency = latency
        self._steps_left = 0
        self._recent_steps = deque([LONG_SECONDS], maxlen=9)
        self._worked = 0.0
        self._busy = BUSY_FRACTION
        self._last_request = FIRST_BYTES
        self._requests: dict[int, int] = {}
        self._bandwidths: dict[int, deque[float]] = {}

    def forget_links(self) -> None:
        """Drop the measurements of all links, because other parameters will be exchanged."""
        self._requests = {}
        self._bandwidths = {}

    def count_step(self, seconds: float | None) -> bool:
        """Count a step, given the duration of the previous one if known; return whether it ends the period."""
        if seconds is not None:
            self._recent_steps.append(seconds)
        self._steps_left -= 1
        return self._steps_left <= 0

    def begin_exchange(self, worked: float) -> None:
        """Begin a period, given the seconds that all steps so far have spent on copying and adding values."""
        self.pace = self.next_pace
        self.round += 1
        self._steps_left = self.pace.period
        self.step_seconds = statistics.median(self._recent_steps)
        last_work = max(worked - self._worked, 1e-9)
        self._worked = worked
        if self.pace.drifts:
            # Drift costs accuracy, so it is worth any amount of work.
            self._busy = BUSY_FRACTION
            return
        factor = WORK_FRACTION * self.pace.period * self.step_seconds / last_work
        self._busy = min(BUSY_FRACTION, max(MIN_BUSY_FRACTION, self._busy * factor**0.5))

    @property
    def _exchange_seconds(self) -> float:
        return self._busy * self.pace.period * self.step_seconds

    def request(self, neighbor: int) -> int:
        """Return the bytes that this rank would send to a neighbor; a new one starts from the latest measurement."""
        return self._requests.setdefault(neighbor, self._last_request)

    def record(self, neighbor: int, bandwidth: float, model_bytes: int) -> None:
        """Adapt the request for a neighbor to the bytes per second of the last exchange with it."""
        self._bandwidths.setdefault(neighbor, deque(maxlen=5)).append(bandwidth)
        self._last_request = next_request(self.request(neighbor), bandwidth * self._exchange_seconds, model_bytes)
        self._requests[neighbor] = self._last_request

    def transfer_seconds(self, neighbor: int, nbytes: int) -> float:
        """Return how long a message takes at the best recent bandwidth of a link, or 0 if that is unknown."""
        best = max(self._bandwidths.get(neighbor, ()), default=0.0)
        return nbytes / best if best else 0.0

    def poll_seconds(self, nbytes: int) -> float:
        """Return the time between two polls of an exchange of this size."""
        return self._exchange_seconds * min(1 / POLLS, SOCKET_BYTES / max(1, nbytes))

    @property
    def measures_drift(self) -> bool:
        """Whether the ranks compare their updates after the current exchange."""
        return self.round % AGREEMENT_ROUNDS == 0

    @property
    def needs_agreement(self) -> bool:
        """Whether the ranks agree on a new pace after the current exchange."""
        return self.measures_drift or self.round <= FIRST_ROUNDS

    def drifts(self, correlation: float | None) -> bool:
        """Return whether updates drift, given the mean correlation of successive ones if it was measured."""
        if correlation is None:
            return self.pace.drifts
        return correlation > (DRIFT_ENDS if self.pace.drifts else DRIFT_BEGINS)

    def long_period(self, step_seconds: float) -> int:
        """Return the period, in steps, for updates that differ by chance alone."""
        return math.ceil(max(LONG_SECONDS, LONG_LATENCIES * self._latency) / step_seconds)

    def short_period(self, step_seconds: float, sketch_seconds: float) -> int:
        """Return the period for updates that drift: the fewest steps in which the smallest sketch gets through."""
        return max(1, math.ceil(max(sketch_seconds, SHORT_LATENCIES * self._latency) / step_seconds))


def next_request(request: int, capacity: float, model_bytes: int) -> int:
    """Return the size of the next exchange, given the bytes that the link could have carried in the last one."""
    # One measurement moves the size only part of the way, because a rank may have been without a core.
    ratio = min(max(capacity / request, 0.25), 16)
    size = round(request * ratio**0.5)
    # The margin above the size of the model absorbs such an outlier without changing what is sent.
    return max(MIN_BYTES, min(2 * model_bytes, size))
