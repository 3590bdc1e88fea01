"""Time to accuracy: which implementation reaches the target soonest, and whether the seeds can tell."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from hvd_gossip.dbench.compare import format_seconds
from hvd_gossip.dbench.modelled_time import describe_machine
from hvd_gossip.dbench.report.conditions import differing_options
from hvd_gossip.dbench.report.groups import Group, Key, ReportData, final_noise
from hvd_gossip.dbench.report.phrases import listed, names_of, quoted
from hvd_gossip.dbench.runs import Run, data_differences, score
from hvd_gossip.dbench.seed_noise import SeedNoise
from hvd_gossip.dbench.statistics import Interval, deviation
from hvd_gossip.metrics.targets import first_reached
from hvd_gossip.utils.plotting import counted

__all__ = ["Arrival", "Target", "arrivals", "duration_of", "leaders", "seconds_to", "sentences", "target_at"]

SLACK = 2
"""Standard deviations over seeds by which a target that follows from the baseline is easier than its worst result."""
SLOWER = "Clearly slower"
UNCLEAR = "No clear difference"
VARIABLE = "Slower on average, but too variable between seeds to be sure"
UNTIMED = "No time available"
UNFINISHED = "Not finished"
TOO_SHORT = "Ended too early to compare (use equal_time)"


class Target(NamedTuple):
    """What is to be reached at one scale.

    Attributes:
        value: of the averaged model's metric, in the unit in which it is shown.
        text: the same in words, with where it comes from.
    """

    value: float
    text: str


class Arrival(NamedTuple):
    """When the runs of a group have reached the target.

    Attributes:
        group: the runs.
        seconds: of each; NaN for one that has not.
        interval: their geometric mean, since times are compared by ratios; NaN unless all have.
    """

    group: Group
    seconds: list[float]
    interval: Interval = Interval(math.nan, math.nan, math.nan)

    @property
    def reached(self) -> int:
        """The number of runs that have."""
        return sum(map(math.isfinite, self.seconds))

    @property
    def is_complete(self) -> bool:
        """Whether all have."""
        return self.reached == len(self.seconds)

    def logarithms(self) -> dict[int, float]:
        """Return by seed the logarithm of the seconds; of a run that has not reached it, of all that it took."""
        pairs = zip(self.group.runs, self.seconds, strict=True)
        return {run.config["seed"]: math.log(s if math.isfinite(s) else duration_of(run)) for run, s in pairs}

    @property
    def at_least(self) -> float:
        """The mean of the seconds that `logarithms` stands for."""
        return math.exp(np.mean(list(self.logarithms().values())))


def duration_of(run: Run) -> float:
    """Return the seconds that a run has trained for, or NaN."""
    return float(np.fmax.reduce(run.elapsed))


def best_value(run: Run) -> float:
    """Return the best metric of the averaged model in any evaluation, or NaN."""
    return float((np.fmax if run.higher_is_better else np.fmin).reduce(run.metric_values()))


def seconds_to(run: Run, target: float) -> float:
    """Return when a run first reaches a target, along a straight line from the evaluation before; NaN for never."""
    return first_reached(run.elapsed, run.metric_values(), target, run.higher_is_better)


def target_at(data: ReportData, n: int) -> Target:
    """Return the user's target; else the task's, if it is reached; else one that all seeds of the baseline reach."""
    run, groups = data.first_run, data.groups_at(n)

    def named(value: float, origin: str) -> Target:
        return Target(value, f"{run.metric} {value:.4g}{' %' * run.in_percent} ({origin})")

    def of_worst_seed(group: Group) -> float:
        return min(map(best_value, group.runs), key=lambda value: score(value, run.higher_is_better))

    if data.target is not None:
        return named(data.target, "from --target")
    usual = run.scaled(run.info["task"].get("target"))
    scores = [score(of_worst_seed(group), run.higher_is_better) for group in groups]
    if math.isfinite(usual) and max(scores) >= score(usual, run.higher_is_better):
        return named(usual, "the target of the task")
    first = min(groups, key=lambda group: (math.isnan(of_worst_seed(group)), group.implementation != data.baseline))
    # The baseline cannot miss its own worst result, while an equal implementation often would.
    slack = SLACK * float(np.nan_to_num(deviation([best_value(member) for member in first.runs])))
    value = of_worst_seed(first) - first.sign * slack
    origin = f"the best value of {first.implementation}"
    if slack:
        origin = f"{SLACK} standard deviations worse than the worst seed of {first.implementation}"
    return named(value, origin)


def arrivals(data: ReportData, n: int) -> list[Arrival]:
    """Return the groups of a scale, the soonest first; then those that miss the target, by their final metric."""
    target = target_at(data, n).value
    found = [Arrival(group, [seconds_to(run, target) for run in group.runs]) for group in data.groups_at(n)]
    noise = time_noise(found)

    def with_interval(arrival: Arrival) -> Arrival:
        if not arrival.is_complete:
            return arrival
        logarithms = noise.estimate({arrival.group.key: 1.0}).interval
        return arrival._replace(interval=Interval(*np.exp(logarithms).tolist()))

    def order(arrival: Arrival) -> tuple[float, float]:
        return arrival.at_least if arrival.is_complete else math.inf, -arrival.group.quality

    return sorted(map(with_interval, found), key=order)


def time_noise(found: list[Arrival]) -> SeedNoise[Key]:
    """Return the statistical model of the logarithms of the times."""
    return SeedNoise({arrival.group.key: arrival.logarithms() for arrival in found if math.isfinite(arrival.at_least)})


def leaders(ranked: dict[int, list[Arrival]]) -> dict[int, list[Arrival]]:
    """Return for each scale the fastest implementation and those tied with it; none if the target is missed."""
    return {
        n: [found[0], *others_by_verdict(found).get(UNCLEAR, [])] for n, found in ranked.items() if found[0].is_complete
    }


def others_by_verdict(ranked: list[Arrival]) -> dict[str, list[Arrival]]:
    """Group all implementations but the fastest by how they compare with it."""
    times = time_noise(ranked)
    finals = final_noise([arrival.group for arrival in ranked])
    verdicts: dict[str, list[Arrival]] = {}
    found = [(other, verdict(ranked[0], other, times, finals)) for other in ranked[1:]]
    clear_seconds = min((other.at_least for other, text in found if text == SLOWER), default=math.inf)
    for other, text in found:
        # What takes longer than a clearly slower implementation is not tied with the fastest one.
        is_behind = text == UNCLEAR and other.at_least > clear_seconds
        verdicts.setdefault(VARIABLE if is_behind else text, []).append(other)
    return verdicts


def sentences(data: ReportData) -> list[str]:
    """Return a short answer for each scale, and a sentence on the machine."""
    return [*(sentence(data, n, arrivals(data, n)) for n in data.scales), describe_machine(data.runs)]


def sentence(data: ReportData, n: int, ranked: list[Arrival]) -> str:
    """Return the answer at one scale."""
    first = ranked[0]
    target = target_at(data, n)
    start = f"With {counted(n)}"
    if math.isnan(target.value):
        return f"{start}, no implementation has a result with every seed."
    if not any(math.isfinite(arrival.at_least) for arrival in ranked):
        return f"{start}, no run has a time."
    if not first.is_complete:
        return f"{start}, no implementation reaches {target.text} with every seed."
    verdicts = others_by_verdict(ranked)
    is_open = bool(verdicts.keys() & {UNTIMED, UNFINISHED, TOO_SHORT, VARIABLE})
    tied = verdicts.pop(UNCLEAR, [])
    parts = describe_tie([first, *tied], target) if tied else describe_first(data, ranked, target, is_open)
    parts[0] = f"{start}, {parts[0]}"
    parts += [f"{text}: {arrival_names(members)}" for text, members in verdicts.items()]
    return ". ".join([*parts, *caveats(ranked)]) + "."


def describe_first(data: ReportData, ranked: list[Arrival], target: Target, is_open: bool) -> list[str]:
    """Return the sentences on an implementation that no other one is tied with; `is_open` if one may be faster."""
    first, *others = ranked
    seconds = first.interval.estimate
    soonest = " soonest," if others and not is_open else ""
    text = f"{quoted(first.group.implementation)} reaches {target.text}{soonest} in {format_seconds(seconds)} s"
    if interval := first.interval.text(format_seconds):
        text += f" (95 % interval: {interval})"
    for other in others:
        if other.group.implementation == data.baseline and other.at_least > seconds:
            share = f"{'' if other.is_complete else 'less than '}{100 * seconds / other.at_least:.3g} %"
            return [text, f"That is {share} of the time of {quoted(data.baseline)}"]
    return [text]


def describe_tie(tied: list[Arrival], target: Target) -> list[str]:
    """Return the sentences on implementations whose order the seeds cannot tell."""
    counts = [len(arrival.seconds) for arrival in tied]
    seeds = counted(max(counts), "seed")
    if min(counts) < max(counts):
        seeds = f"{min(counts)} to {seeds}"
    # In the order of the experiment, because the order of their times may be chance.
    members = sorted(tied, key=lambda arrival: arrival.group.number)
    text = f"{seeds} cannot separate {arrival_names(members)} in the time to {target.text}"
    if missed := [arrival for arrival in members if not arrival.is_complete]:
        text += f", although {arrival_names(missed)} missed the target"
        if any(arrival.reached for arrival in missed):
            text += " with at least one seed"
    return [text]


def caveats(ranked: list[Arrival]) -> list[str]:
    """Return the sentences that limit the answer at one scale."""
    first = ranked[0]
    found = []
    evaluated = [run.elapsed[np.isfinite(run.metric_values())][0] for run in first.group.runs]
    if first.seconds == evaluated:
        found.append("The first evaluation already reaches the target, so choose a harder target")
    if any(arrival.group.unfinished for arrival in ranked):
        found.append("Not all runs are finished")
    if data_differences([run for arrival in ranked for run in arrival.group.runs]):
        found.append("The runs were trained on different data")
    differing = differing_options([arrival.group for arrival in ranked])
    if shards := [text for text in differing if text.startswith(("data.dirichlet", "data.fraction"))]:
        found.append(f"These runs also differ in {listed(shards)}")
    return found


def arrival_names(members: list[Arrival]) -> str:
    return names_of([arrival.group for arrival in members])


def verdict(first: Arrival, other: Arrival, times: SeedNoise[Key], finals: SeedNoise[Key]) -> str:
    """Return what can be said of another implementation beside the soonest one."""
    if other.group.has_diverged and not other.is_complete:
        return "Diverged"
    if math.isnan(other.at_least):
        return UNTIMED
    is_slower = times.difference(other.group.key, first.group.key).interval.low > 0
    if other.is_complete:
        return SLOWER if is_slower else UNCLEAR
    if other.group.unfinished and not is_slower:
        return UNFINISHED
    if other.at_least < 0.9 * first.interval.estimate:
        return TOO_SHORT
    # A run that misses the target counts with the time that it had, which hides a large gap between equally long runs.
    if not is_slower and not ends_worse(first.group, other.group, finals):
        return UNCLEAR
    return "Missed the target" + (" with some seeds" if other.reached else "")


def ends_worse(first: Group, other: Group, finals: SeedNoise[Key]) -> bool:
    """Return whether the final metric of another group is worse than that of the first by more than chance."""
    if not first.has_results or not other.has_results:
        return False
    return finals.difference(first.key, other.key).times(first.sign).interval.low > 0
