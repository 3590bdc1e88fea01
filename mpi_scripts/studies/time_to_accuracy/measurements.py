"""The runs on emulated hosts that the study of time to accuracy needs, and the times that follow from them.

Complete runs of everything would take days. Methods whose steps are all alike are first timed for a few dozen steps,
which gives their time for the schedule that the simulator has found. A rival is left out if even its physical limit is
clearly slower than another rival. Gossip, AD-PSGD and balanced batches adapt during training, so they run in full, but
only in the conditions that they are meant for.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from mpi_scripts.studies.results import Results, number, numbers
from mpi_scripts.studies.time_to_accuracy.design import (
    ALLREDUCE,
    ASYNCHRONOUS,
    CONDITIONS,
    DEFAULT,
    DILOCO_INT4,
    FAST_MBIT,
    GOSSIP,
    HIGHEST_RUNG,
    SEEDS,
    STRAGGLER,
    TASKS,
    UNEVEN,
    Condition,
    MissingRunsError,
    Run,
    chosen,
    conditions_of,
    modeled_step,
    rungs_short,
    slowest_seconds,
)

HOROVOD, DDP_FP16 = "Horovod, fp16", "DDP, fp16"
ALLREDUCES = {ALLREDUCE: "ddp:buckets=2", DDP_FP16: "ddp:fp16=true,buckets=2", HOROVOD: "horovod:fp16=true"}
"""The rivals that take the steps of allreduce. With a single bucket, DDP overlaps nothing."""
BUCKETS = (2, 4, 8)
"""DDP with fp16 tries these on the fast links. On the slow ones, it is far behind with any number."""
RIVALS = (*ALLREDUCES, "DDP, PowerSGD", "local SGD", DILOCO_INT4)
BALANCED_DEFAULT, BALANCED_GOSSIP = "4-bit mean, balanced", "gossip, balanced"
BALANCED = {BALANCED_DEFAULT: (DEFAULT, "default:balanced=true"), BALANCED_GOSSIP: (GOSSIP, "gossip:balanced=true")}
"""Balanced batches keep the learning rate and the schedule of a method with equal ones."""
VARIANTS = {name: (ALLREDUCE, spec) for name, spec in ALLREDUCES.items()} | BALANCED
OURS = (DEFAULT, GOSSIP, *BALANCED, ASYNCHRONOUS)
COMPLETE = {
    GOSSIP: Condition(FAST_MBIT, UNEVEN),
    **dict.fromkeys([BALANCED_GOSSIP, BALANCED_DEFAULT, ASYNCHRONOUS], Condition(FAST_MBIT, STRAGGLER)),
}
"""Our methods that run in full, each with its condition."""
HEADLINE = (DDP_FP16, HOROVOD, DEFAULT, GOSSIP)
"""These have complete runs for speech on uneven hosts."""
CASES = [(task, condition) for condition in CONDITIONS for task in TASKS]
FIRST_STEPS = 4
"""DDP rebuilds its buckets during these, and PowerSGD and the 4-bit mean do not compress yet."""
TIMED_SECONDS = 20
LIMIT_MARGIN = 1.1
"""A rival can beat its modeled limit by a few percent, because early hosts send while the others still compute."""
ASYNCHRONOUS_RUNGS = {"speech": 1, "text": 2}
"""Hosts that share two cores complete up to a tenth fewer steps in an asynchronous schedule than simulated ones."""


@dataclass(frozen=True)
class Timing(Run):
    """Two short schedules with the settings of a run. Their difference is the time of steps after the first ones."""

    @property
    def schedules(self) -> list[int]:
        """The lengths of both, in whole periods."""
        assert self.condition
        first = self.period * math.ceil(FIRST_STEPS / self.period)
        periods = math.ceil(TIMED_SECONDS / (self.period * modeled_step(self, self.condition)))
        return [first, first + self.period * periods]


class Source(Enum):
    """How a time was found. The values mark it in tables and pictures."""

    COMPLETE = ""
    PROJECTED = "≈ "
    LIMIT = "> "


class Time(NamedTuple):
    """How long a method takes.

    Attributes:
        run: its setting and schedule.
        seconds: of each complete run, or a single projection or limit.
        source: which of these it is.
    """

    run: Run
    seconds: Sequence[float]
    source: Source

    @property
    def mean(self) -> float:
        """The mean seconds."""
        return fmean(self.seconds)


def fastest(times: dict[str, Time], names: Sequence[str]) -> Time:
    """Return the shortest time of those of the named methods that have run."""
    measured = [time for name, time in times.items() if name in names and time.source is not Source.LIMIT]
    return min(measured, key=lambda time: time.mean)


def physical_limit(run: Run) -> Time:
    """Return the time of a synchronous schedule if only the computation and the payload take time."""
    assert run.condition
    return Time(run, [run.steps * modeled_step(run, run.condition)], Source.LIMIT)


def computation(run: Run, steps: int) -> float:
    """Return the seconds that the first steps of a blocking method compute, or wait for hosts that do."""
    assert run.condition
    return steps * slowest_seconds(run.period, run.condition.hosts, run.seed, steps)


def extrapolated(run: Run, early: float, late: float) -> float:
    """Return a total at the end of a run, given its values after the two schedules of the run's timing."""
    first, last = Timing(**vars(run)).schedules
    return early + (run.steps - first) * (late - early) / (last - first)


class Study(NamedTuple):
    """The results of the simulator and of the emulated hosts. A missing timing raises `MissingRunsError`."""

    simulated: Results
    measured: Results

    def measured_seeds(self, run: Run) -> list[Run]:
        """Return the seeds of a run that have been measured in full."""
        return [seed for seed in run.seeds() if seed.command in self.measured.rows]

    def totals(self, run: Run, column: str) -> list[float]:
        """Return a column of the complete runs."""
        return [number(self.measured.rows[seed.command], column) for seed in self.measured_seeds(run)]

    def timed(self, run: Run, column: str) -> dict[int, float]:
        """Return a column of a run's timing, by the length of the schedule."""
        timing = Timing(**vars(run))
        if timing.command not in self.measured.rows:
            raise MissingRunsError([timing])
        return dict(zip(timing.schedules, numbers(self.measured.rows[timing.command], column), strict=True))

    def complete(self, run: Run) -> Time | None:
        """Return the time of those seeds of a run that have been measured in full, or None."""
        seconds = self.totals(run, "seconds")
        return Time(run, seconds, Source.COMPLETE) if seconds else None

    def projected(self, run: Run) -> Time:
        """Return the time that follows from the first steps of a run, whose random lengths are known."""
        excess = [seconds - computation(run, steps) for steps, seconds in self.timed(run, "seconds").items()]
        return Time(run, [computation(run, run.steps) + extrapolated(run, *excess)], Source.PROJECTED)

    def megabytes(self, run: Run) -> float:
        """Return what a host sends during a whole run, with all headers."""
        return fmean(self.totals(run, "megabytes") or [extrapolated(run, *self.timed(run, "megabytes").values())])

    def scheduled(self, task: str, name: str, condition: Condition) -> Run:
        """Return a method's run with the first seed. Our schedules grow if the measured seeds miss the target."""
        simulated, spec = VARIANTS.get(name, (name, None))
        run = chosen(self.simulated, task, simulated, condition)
        run = replace(run, name=name, spec=spec or run.spec, seed=SEEDS[0], condition=condition)
        if name == ASYNCHRONOUS:
            run = replace(run, rung=run.rung + ASYNCHRONOUS_RUNGS[task])
        while name in OURS and self.measured_seeds(run) == run.seeds():
            short = rungs_short(self.simulated, run.seeds(), self.measured)
            if short <= 0:
                break
            if run.rung + short > HIGHEST_RUNG:
                raise SystemExit(f"On the hosts, {name} is far from the target: {run.command}")
            run = replace(run, rung=run.rung + math.ceil(short))
        return run

    def tuned_buckets(self, run: Run) -> Run:
        """Return a rival's run with the number of buckets that gives the shortest projected time."""
        if run.name != DDP_FP16 or run.mbit != FAST_MBIT:
            return run
        runs = [replace(run, spec=f"ddp:fp16=true,buckets={buckets}") for buckets in BUCKETS]
        return min(runs, key=lambda run: self.projected(run).mean)

    def rival_times(self, task: str, condition: Condition) -> dict[str, Time]:
        """Return the time of each rival. Horovod is always timed, and in the first condition all rivals are."""
        limits = [physical_limit(self.scheduled(task, name, condition)) for name in RIVALS]
        times: dict[str, Time] = {}
        for limit in sorted(limits, key=lambda time: time.mean):
            run = limit.run
            may_win = all(limit.mean < LIMIT_MARGIN * time.mean for time in times.values())
            if may_win or run.name == HOROVOD or condition == CONDITIONS[0]:
                run = self.tuned_buckets(run)
                times[run.name] = self.complete(run) or self.projected(run)
            else:
                times[run.name] = limit
        return times

    def times(self, task: str, condition: Condition) -> dict[str, Time]:
        """Return the time of every method, as far as it is known."""
        times = self.rival_times(task, condition)
        for name in OURS:
            if condition not in conditions_of(name):
                continue
            run = self.scheduled(task, name, condition)
            if time := self.complete(run):
                times[name] = time
            elif name == DEFAULT and condition.hosts != STRAGGLER:
                times[name] = self.projected(run)
        return times

    def missing(self) -> Iterator[Run]:
        """Yield the timings that the page needs next."""
        for case in CASES:
            try:
                self.times(*case)
            except MissingRunsError as error:
                yield from error.runs

    def planned(self) -> Iterator[Run]:
        """Yield the complete runs, seed by seed: the main rivals, ours, and the fastest rival on uneven hosts."""
        for seed in SEEDS:
            for name in HEADLINE:
                yield replace(self.tuned_buckets(self.scheduled("speech", name, COMPLETE[GOSSIP])), seed=seed)
            for name, condition in COMPLETE.items():
                yield from (replace(self.scheduled(task, name, condition), seed=seed) for task in TASKS)
            for task in TASKS:
                yield replace(fastest(self.times(task, COMPLETE[GOSSIP]), RIVALS).run, seed=seed)

    def remaining(self) -> Iterator[Run]:
        """Yield the runs that are left. Each result can change the later ones, so take only the first."""
        yield from self.missing()
        yield from (run for run in self.planned() if run.command not in self.measured.rows)


def read(folder: Path) -> Study:
    """Return the results in a folder."""
    return Study(Results("time_to_accuracy/simulated", folder), Results("time_to_accuracy/measured", folder))
