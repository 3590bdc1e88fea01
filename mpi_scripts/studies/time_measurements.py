"""The runs on emulated hosts that the study of time to accuracy needs, and the times that follow from them.

Complete runs of everything would take days. All rivals are timed for a few dozen steps, which gives their time for the
schedule that the simulator has found. Our methods run in full, and so does the fastest rival of gossip. The page
needs the first seed of our methods, and uses the other complete runs as far as they have been measured. Like those of
`time_design`, the functions raise `MissingRunsError`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from results import Results, number, numbers
from time_design import (
    ALLREDUCE,
    ALONE,
    ASYNCHRONOUS,
    DILOCO,
    DILOCO_INT4,
    EQUAL,
    GOSSIP,
    HIGHEST_RUNG,
    METHODS,
    SEEDS,
    SLOW_LINK,
    STRAGGLER,
    TASKS,
    MissingRunsError,
    Run,
    chosen,
    conditions_of,
    modeled_step,
    rungs_short,
)

from hvd_gossip.utils import spec_string

HOROVOD = "Horovod, fp16"
VARIANTS = {
    HOROVOD: ("horovod:fp16=true",),
    ALLREDUCE: ("ddp:buckets=1", "ddp:buckets=2"),
    "DDP, fp16": ("ddp:fp16=true,buckets=1", "ddp:fp16=true,buckets=2"),
}
"""The rivals that take the steps of allreduce, with the settings that change only the time of a step."""
RIVALS = (*VARIANTS, "DDP, PowerSGD", "local SGD", DILOCO, DILOCO_INT4)
OURS = {EQUAL: GOSSIP, SLOW_LINK: GOSSIP, STRAGGLER: ASYNCHRONOUS}
"""The method that runs in full with every seed."""
CASES = [(task, condition) for condition in OURS for task in TASKS]
FIRST_STEPS = 4
"""DDP rebuilds its buckets during these, and PowerSGD does not compress yet."""
TIMED_SECONDS = 30


@dataclass(frozen=True)
class Timing(Run):
    """Two short schedules with the settings of a run. Their difference is the time of steps after the first ones."""

    @property
    def schedules(self) -> list[int]:
        """The lengths of both, in whole periods."""
        period = int(spec_string.parse(self.spec)[1].get("period", 1))
        first = period * math.ceil(FIRST_STEPS / period)
        periods = math.ceil(TIMED_SECONDS / (period * modeled_step(self, self.condition or EQUAL)))
        return [first, first + period * periods]


class Time(NamedTuple):
    """How long a method takes.

    Attributes:
        run: its setting and schedule.
        seconds: of each complete run, or a single projection.
        is_projected: whether no complete run was timed.
    """

    run: Run
    seconds: Sequence[float]
    is_projected: bool

    @property
    def mean(self) -> float:
        """The mean seconds."""
        return fmean(self.seconds)


def fastest_rival(times: dict[str, Time], without: str | None = None) -> Time:
    """Return the shortest time among the rivals, or among all but one."""
    rivals = [time for name, time in times.items() if name in RIVALS and name != without]
    return min(rivals, key=lambda time: time.mean)


class Study(NamedTuple):
    """The results of the simulator and of the emulated hosts."""

    simulated: Results
    measured: Results

    def complete(self, run: Run) -> Time | None:
        """Return the time of those seeds of a run that have been measured in full, or None."""
        rows = [self.measured.rows[seed.command] for seed in self.measured_seeds(run)]
        return Time(run, [number(row, "seconds") for row in rows], False) if rows else None

    def measured_seeds(self, run: Run) -> list[Run]:
        """Return the seeds of a run that have been measured in full."""
        return [seed for seed in run.seeds() if seed.command in self.measured.rows]

    def projected(self, run: Run) -> Time:
        """Return the time that follows from the first steps of a run."""
        timing = Timing(**vars(run))
        if timing.command not in self.measured.rows:
            raise MissingRunsError([timing])
        first, last = timing.schedules
        early, late = numbers(self.measured.rows[timing.command], "seconds")
        return Time(run, [early + (run.steps - first) * (late - early) / (last - first)], True)

    def scheduled(self, task: str, name: str, condition: str) -> Run:
        """Return the run with the first seed that the simulator has chosen."""
        run = chosen(self.simulated, task, ALLREDUCE if name in VARIANTS else name, condition)
        return replace(run, name=name, seed=SEEDS[0], condition=condition)

    def rival_times(self, task: str, condition: str) -> dict[str, Time]:
        """Return the projected time of each rival with its best setting."""
        times = {}
        for name in RIVALS:
            if condition not in conditions_of(name):
                continue
            run = self.scheduled(task, name, condition)
            variants = [self.projected(replace(run, spec=spec)) for spec in VARIANTS.get(name, [run.spec])]
            times[name] = min(variants, key=lambda time: time.mean)
        return times

    def our_time(self, task: str, condition: str) -> Time:
        """Return the time of our method. Its schedule grows if the measured seeds miss the target on average."""
        run = self.scheduled(task, OURS[condition], condition)
        while True:
            time = self.complete(run)
            if time is None:
                raise MissingRunsError([run])
            if len(time.seconds) < len(SEEDS):
                return time
            short = rungs_short(self.simulated, run.seeds(), self.measured)
            if short <= 0:
                return time
            if run.rung + short > HIGHEST_RUNG:
                return time._replace(seconds=[math.inf])
            run = replace(run, rung=run.rung + math.ceil(short))

    def times(self, task: str, condition: str) -> dict[str, Time]:
        """Return the time of every method in a condition. The control misses the target however long it trains."""
        times = self.rival_times(task, condition)
        times = {name: self.complete(time.run) or time for name, time in times.items()}
        for name in METHODS:
            if name in RIVALS or condition not in conditions_of(name):
                continue
            run = self.scheduled(task, name, condition)
            if name == OURS[condition]:
                times[name] = self.our_time(task, condition)
            elif name == ALONE:
                times[name] = Time(run, [math.inf], True)
            else:
                times[name] = self.projected(run)
        return times

    def missing(self) -> Iterator[Run]:
        """Yield the runs that the page needs next, those for the table of ratios first."""
        questions = [(method, case) for case in CASES for method in (self.rival_times, self.our_time)]
        questions += [(self.times, case) for case in CASES]
        for question, arguments in questions:
            try:
                question(*arguments)
            except MissingRunsError as error:
                yield from error.runs

    def remaining(self) -> Iterator[Run]:
        """Yield the missing runs, and then the complete runs that are left, seed by seed."""
        yield from self.missing()
        runs = [self.our_time(*case).run for case in CASES]
        runs += [fastest_rival(self.times(*case)).run for case in CASES if OURS[case[1]] == GOSSIP]
        for seed in SEEDS:
            seeded = (replace(run, seed=seed) for run in runs)
            yield from (run for run in seeded if run.command not in self.measured.rows)


def read(folder: Path) -> Study:
    """Return the results in a folder."""
    return Study(Results("time_simulated", folder), Results("time_measured", folder))
