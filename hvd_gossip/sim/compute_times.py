"""How long a replica computes for a step, in seconds: constant, random or measured times, slow replicas and pauses.

The times of a step are a function of seed and step alone. Every algorithm therefore meets the same times, and a resumed
run continues with them.
"""

from __future__ import annotations

import math
import re
import warnings
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache

import numpy as np

from hvd_gossip.graphs.seeds import generator
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.number_tables import Header, Line, read_table, to_number
from hvd_gossip.utils.option_checks import check_integer, check_range

__all__ = ["COMPUTE_TIMES", "STRAGGLERS", "ComputeTimes", "read_times"]

Times = Callable[[int, int, int], np.ndarray]
"""Return the times `[n]` of a step, from (n, seed, step)."""
Delay = Callable[[np.ndarray, np.random.RandomState], None]
"""Change the times `[n]` of a step in place."""


def constant(seconds: float) -> Times:
    """Return the same time for every replica and step."""
    value = check_seconds("seconds", seconds)
    return lambda n, seed, step: np.full(n, value)


def lognormal(mean: float, sigma: float = 0.3) -> Times:
    """Return log-normal times with this mean; sigma is the standard deviation of their logarithm."""
    # The mean of a log-normal variable is exp(mu + sigma^2/2).
    mu = math.log(check_seconds("mean", mean)) - check_range("sigma", sigma, 0, 10) ** 2 / 2
    return lambda n, seed, step: generator("compute times", seed, step).lognormal(mu, sigma, n)


def exponential(mean: float) -> Times:
    """Return exponentially distributed times with this mean."""
    value = check_seconds("mean", mean)
    return lambda n, seed, step: generator("compute times", seed, step).exponential(value, n)


def trace(path: str) -> Times:
    """Return measured times from a text file with one number on each line; each replica begins at a random line."""
    values = read_times(path)
    return lambda n, seed, step: values[(generator("trace", seed).randint(len(values), size=n) + step) % len(values)]


def slow(rank: int, factor: float) -> Delay:
    """Multiply the times of one replica."""
    index, value = check_integer("rank", rank, 0), check_range("factor", factor, 1e-6, 1e6)

    def delay(times: np.ndarray, random: np.random.RandomState) -> None:
        times[index] *= value

    return delay


def pause(probability: float, seconds: float, rank: int | None = None) -> Delay:
    """Add a pause to some steps of one replica, or of all."""
    chance, length = check_range("probability", probability, 0, 1), check_seconds("seconds", seconds)
    rows = slice(None) if rank is None else slice(check_integer("rank", rank, 0), rank + 1)

    def delay(times: np.ndarray, random: np.random.RandomState) -> None:
        times[rows] += length * (random.random_sample(len(times)) < chance)[rows]

    return delay


COMPUTE_TIMES: dict[str, Callable[..., Times]] = {
    "constant": constant,
    "exponential": exponential,
    "lognormal": lognormal,
    "trace": trace,
}
"""Factories of the times of a step, by name."""
STRAGGLERS: dict[str, Callable[..., Delay]] = {"pause": pause, "slow": slow}
"""Factories of what delays replicas, by name."""


class ComputeTimes:
    """The seconds that each of n replicas computes for each of its steps.

    Args:
        n: the number of replicas.
        compute_time: `constant:seconds=…`, `lognormal:mean=…,sigma=…`, `exponential:mean=…` or `trace:path=…`.
        stragglers: any number of `slow:rank=…,factor=…` and `pause:probability=…,seconds=…,rank=…`, applied in order.
        seed: of random times and pauses.

    Raises:
        ValueError: a name, option or value is unknown or out of range, or a rank is not below n.

    Example:
        >>> ComputeTimes(4, "constant:seconds=0.5", ["slow:rank=2,factor=10"])(step=7).tolist()
        [0.5, 0.5, 5.0, 0.5]
    """

    def __init__(
        self, n: int, compute_time: str = "constant:seconds=0.1", stragglers: Sequence[str] = (), seed: int = 0
    ) -> None:
        self.n, self._seed = n, seed
        self._times: Times = spec_string.build("compute time", compute_time, COMPUTE_TIMES)
        self._delays: list[Delay] = [spec_string.build("straggler", text, STRAGGLERS) for text in stragglers]
        for text in stragglers:
            rank = spec_string.parse(text)[1].get("rank", 0)
            if int(rank) >= n:
                raise ValueError(f"straggler {text!r}: rank must be between 0 and {n - 1} for {n} replicas.")
        # Replicas of different speed ask for times of different steps in turn.
        self._of_step = lru_cache(maxsize=256)(self._draw)

    def __call__(self, step: int) -> np.ndarray:
        """Return the seconds that each replica computes for its own step of this index, float64 `[n]`."""
        return self._of_step(step)

    def _draw(self, step: int) -> np.ndarray:
        times = self._times(self.n, self._seed, step)
        for index, delay in enumerate(self._delays):
            delay(times, generator(f"straggler {index}", self._seed, step))
        times.flags.writeable = False
        return times


def check_seconds(option: str, value: float) -> float:
    """Return a duration as a float.

    Raises:
        ValueError: the value is no number of seconds from a nanosecond to 1e6.
    """
    return check_range(option, value, 1e-9, 1e6)


TIME = ("seconds", "secs", "sec", "s", "time", "times", "duration")
OTHER_UNITS = (
    *("ms", "msec", "msecs", "millis", "millisecond", "milliseconds", "ns", "nsec", "nanos", "nanoseconds"),
    *("us", "µs", "μs", "usec", "micros", "microseconds", "min", "mins", "minutes", "h", "hours", "hz"),
)
RATE = re.compile(r"(/|per)[ _]?(s|sec|second)\b", re.IGNORECASE)


def read_times(path: str) -> np.ndarray:
    """Return the times of a file, which stand in a column or in its only line, float64 of shape [m].

    Raises:
        ValueError: the file cannot be read, or a line is no time; the message names the line, but not the file.
    """
    times = array("d", (_seconds(line, cell) for line, cells in _cells(path) for cell in cells))
    if not times:
        raise ValueError("the file has no times. Write one duration in seconds on each line.")
    return np.asarray(times)


def _cells(path: str) -> Iterator[tuple[Line, list[str]]]:
    header, columns, lines = None, [0], read_table(path)
    for index, line in enumerate(lines):
        if isinstance(line, Header):
            header, columns = line, _time_column(path, line)
            continue
        cells = header.select(line, columns) if header else list(filter(None, line.cells))
        # 1,5 can be two times or one.
        is_row = index == 0 and ("," not in line.text.partition("#")[0] or all("." in cell for cell in cells))
        if line.attributes or (len(cells) != 1 and not (is_row and next(lines, None) is None)):
            raise line.error(
                "expected one number; several columns or decimal commas require a header with a column named seconds"
            )
        yield line, cells


def _time_column(path: str, header: Header) -> list[int]:
    columns = header.columns(TIME) or header.columns()
    if len(columns) != 1:
        raise header.error("expected a number, or a header with one column named seconds; put # before a title")
    if columns[0] in header.columns(OTHER_UNITS) or RATE.search(header.cells[columns[0]]):
        raise header.error("expected times in seconds, not in another unit")
    if not header.columns(TIME):
        warnings.warn(f"{path}, line {header.number}: {header.cells[columns[0]]!r} is read as seconds", stacklevel=2)
    header.warn_of_others(path, columns)
    return columns


def _seconds(line: Line, cell: str) -> float:
    with suppress(ValueError):
        if 0 < (value := to_number(cell)) < math.inf:
            return value
    raise line.error("expected a finite number of seconds above 0, such as 0.25")
