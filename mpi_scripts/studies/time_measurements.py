"""The runs on emulated hosts that the study of time to accuracy needs, and the times that follow from them.

Complete runs of everything would take days. Our methods run in full with every seed. The other methods are timed for
a few dozen steps, which gives their time for the schedule that the simulator has found. On equal hosts, the fastest
rival then runs in full with one seed, which checks these projections. Like those of `time_design`, the functions raise
`MissingRunsError`.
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
    CHOCO,
    DEFAULT,
    EQUAL,
    FAST_LINK,
    HIGHEST_RUNG,
    METHODS,
    OVERLAPPED,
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

VARIANTS = {
    "Horovod, fp16": ("horovod:fp16=true",),
    ALLREDUCE: ("ddp:buckets=1", "ddp:buckets=2"),
    "DDP, fp16": ("ddp:fp16=true,buckets=1", "ddp:fp16=true,buckets=2"),
}
"""The rivals that take the steps of allreduce, with the settings that change only the time of a step."""
RIVALS = (*VARIANTS, "DDP, PowerSGD", "local SGD", "DiLoCo")
OURS = {EQUAL: OVERLAPPED, SLOW_LINK: CHOCO, STRAGGLER: ASYNCHRONOUS}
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


def fastest_rival(times: dict[str, Time]) -> Time:
    """Return the shortest time among the rivals."""
    return min((times[name] for name in RIVALS), key=lambda time: time.mean)


class Study(NamedTuple):
    """The results of the simulator and of the emulated hosts."""

    simulated: Results
    measured: Results

    def require(self, runs: Sequence[Run]) -> None:
        """Check that these runs have been measured."""
        if missing := [run for run in runs if run.command not in self.measured.rows]:
            raise MissingRunsError(missing)

    def complete(self, runs: Sequence[Run]) -> Time:
        """Return the time of complete runs that differ in their seeds."""
        self.require(runs)
        return Time(runs[0], [number(self.measured.rows[run.command], "seconds") for run in runs], False)

    def projected(self, run: Run) -> Time:
        """Return the time that follows from the first steps of a run."""
        timing = Timing(**vars(run))
        self.require([timing])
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
            run = self.scheduled(task, name, condition)
            variants = [self.projected(replace(run, spec=spec)) for spec in VARIANTS.get(name, [run.spec])]
            times[name] = min(variants, key=lambda time: time.mean)
        return times

    def our_time(self, task: str, condition: str) -> Time:
        """Return the time of our method. Its schedule grows if the measured seeds miss the target on average."""
        run = self.scheduled(task, OURS[condition], condition)
        while True:
            time = self.complete(run.seeds())
            short = rungs_short(self.simulated, run.seeds(), self.measured)
            if short <= 0:
                return time
            if run.rung + short > HIGHEST_RUNG:
                return time._replace(seconds=[math.inf])
            run = replace(run, rung=run.rung + math.ceil(short))

    def fast_link_time(self, task: str) -> Time:
        """Return the time of the overlapped default with the first seed, if links cost no time."""
        return self.complete([replace(self.our_time(task, EQUAL).run, condition=FAST_LINK)])

    def times(self, task: str, condition: str) -> dict[str, Time]:
        """Return the time of every method in a condition. The control misses the target however long it trains."""
        times = self.rival_times(task, condition)
        if condition == EQUAL:
            fastest = fastest_rival(times).run
            times[fastest.name] = self.complete([fastest])
        for name in METHODS:
            if name in RIVALS or condition not in conditions_of(name):
                continue
            run = self.scheduled(task, name, condition)
            if name == OURS[condition]:
                times[name] = self.our_time(task, condition)
            elif name == DEFAULT:
                # Its steps get shorter as the learning rate decays, so the first ones would say little.
                times[name] = self.complete([run])
            elif name == ALONE:
                times[name] = Time(run, [math.inf], True)
            else:
                times[name] = self.projected(run)
        return times

    def missing(self) -> Iterator[Run]:
        """Yield the runs that are needed next, those for the table of ratios first."""
        questions = [(method, case) for case in CASES for method in (self.rival_times, self.our_time)]
        questions += [(self.fast_link_time, (task,)) for task in TASKS]
        questions += [(self.times, case) for case in CASES]
        for question, arguments in questions:
            try:
                question(*arguments)
            except MissingRunsError as error:
                yield from error.runs


def read(folder: Path) -> Study:
    """Return the results in a folder."""
    return Study(Results("time_simulated", folder), Results("time_measured", folder))
