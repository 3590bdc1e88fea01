"""The runs of a report in groups: the seeds of one implementation at one scale."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from hvd_gossip.algorithms.registry import shown_name
from hvd_gossip.dbench import runs as run_folders
from hvd_gossip.dbench.failures import Failure
from hvd_gossip.dbench.modelled_time import on_machine
from hvd_gossip.dbench.runs import Run, data_differences, score, validation_score, version_labels
from hvd_gossip.dbench.seed_noise import SeedNoise
from hvd_gossip.dbench.settings import setting_in
from hvd_gossip.dbench.tuning import Choice, best_choice, edge_notes
from hvd_gossip.graphs import GRAPHS
from hvd_gossip.graphs.fitted_ada import dense_start
from hvd_gossip.migrations.runs import counts_whole_models
from hvd_gossip.train import config as configuration, recipe

__all__ = [
    "VARYING_OPTIONS",
    "Group",
    "Key",
    "ReportData",
    "choice_of",
    "final_noise",
    "gather",
    "is_tuning",
    "learning_rate",
    "load",
    "merged",
    "peak_learning_rate",
]

Key = tuple[str, int]
"""The implementation and the scale of a group."""
VARYING_OPTIONS = ("n", "seed", *configuration.RESUMABLE_OPTIONS)
"""Options that may differ between the runs of one implementation."""
FITTED_OPTIONS = ("epochs", "data.batch_size", "lr.base", "lr.warmup_from")
"""Options that may differ between its scales, as they do with a recipe that is fitted to these."""
WORKLOAD = ("model", "data.dirichlet", "data.fraction", "optimizer.name", "failures")
"""Options that must be equal among the runs that answer a claim."""
LATTICES = ("ada", "ada_feedback", "ring_lattice", "complete")
"""Graphs that may travel in slices."""


@dataclass(frozen=True)
class Group:
    """The runs of one implementation at one scale, one for each seed.

    Attributes:
        implementation: name of the implementation.
        n: number of replicas.
        runs: the runs, ordered by seed.
        number: index of the implementation, which selects its color and marker.
    """

    implementation: str
    n: int
    runs: list[Run]
    number: int = 0

    @property
    def key(self) -> Key:
        """What identifies the group in a report."""
        return self.implementation, self.n

    @property
    def sign(self) -> int:
        """1 if a higher metric is better, and otherwise -1."""
        return 1 if self.runs[0].higher_is_better else -1

    @property
    def quality(self) -> float:
        """The mean final metric, with the sign that makes higher values better."""
        return score(self.mean(Run.final_metric), self.runs[0].higher_is_better)

    @property
    def centralized(self) -> bool:
        """Whether the algorithm is an allreduce."""
        return self.runs[0].centralized

    @property
    def graph_name(self) -> str | None:
        """The name of the graph without its options, or None if the algorithm has no graph."""
        run = self.runs[0]
        return str(run.config["graph"]).partition(":")[0].strip() if run.has_graph else None

    @property
    def workload(self) -> list[Any]:
        """The values of the options in `WORKLOAD`."""
        options = configuration.flat(self.runs[0].config)
        return [options.get(name) for name in WORKLOAD]

    @property
    def unfinished(self) -> int:
        """The number of runs that are not finished."""
        return sum(not run.finished for run in self.runs)

    @property
    def has_diverged(self) -> bool:
        """Whether a run has stopped because it diverged, or has ended without a finite metric."""
        return any(run.diverged or (run.finished and not math.isfinite(run.final_metric())) for run in self.runs)

    @property
    def has_results(self) -> bool:
        """Whether all runs have reached their end with a finite metric."""
        return not self.unfinished and not self.has_diverged

    def mean(self, value: Callable[[Run], float]) -> float:
        """Return the mean of a value over the seeds."""
        return float(np.mean([value(run) for run in self.runs]))

    def curves(self, value: Callable[[Run], np.ndarray]) -> np.ndarray:
        """Return a value of each run and epoch, of shape [seeds, epochs]; NaN where a run has not come so far."""
        values = [value(run).astype(float) for run in self.runs]
        length = max(map(len, values))
        return np.stack([np.pad(v, (0, length - len(v)), constant_values=math.nan) for v in values])

    def final_metrics(self, suffix: str = "") -> list[float]:
        """Return the metric of the last evaluation of each run; `suffix` and unit as in `Run.metric_values`."""
        return [run.final_metric(suffix) for run in self.runs]

    def metrics_by_seed(self) -> dict[int, float]:
        """Return the metric of the averaged model in the last evaluation of each run, by seed."""
        return {run.config["seed"]: run.final_metric() for run in self.runs}


@dataclass(frozen=True)
class ReportData:
    """Everything that a report shows.

    Attributes:
        groups: ordered by implementation and then by n.
        untuned: runs of experiments that try learning rates, evaluated on validation samples.
        missing: sentences on what is missing or was left out.
        target: the metric whose time is asked for, in the unit in which it is shown; None lets the report choose.
        margin: a difference that does not matter, likewise.
        chosen_baseline: the implementation that the others are compared with; None lets the report choose.
        failures: the runs that have failed.
    """

    groups: list[Group]
    untuned: list[Run] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    target: float | None = None
    margin: float | None = None
    chosen_baseline: str | None = None
    failures: Sequence[Failure] = ()

    @cached_property
    def failed(self) -> dict[Key, str]:
        """The reason for each implementation and scale of which runs have failed and none is finished."""
        finished = {group.key for group in self.groups if group.unfinished < len(group.runs)}
        reasons = {(failure.implementation, failure.n): failure.reason for failure in self.failures}
        return {key: reason for key, reason in reasons.items() if key not in finished}

    @property
    def baseline(self) -> str:
        """The chosen implementation, or else the first plain allreduce, the first in 4 bits, or the first of all."""
        if self.chosen_baseline is not None:
            return self.chosen_baseline
        centralized = [group for group in self.groups if group.centralized]
        plain = [group for group in centralized if not group.runs[0].has_four_bits]
        return (plain or centralized or self.groups)[0].implementation

    @property
    def runs(self) -> list[Run]:
        """The runs of all groups."""
        return [run for group in self.groups for run in group.runs]

    @property
    def scales(self) -> list[int]:
        """The numbers of replicas that occur, in ascending order."""
        return sorted({group.n for group in self.groups})

    @property
    def first_run(self) -> Run:
        """Any run, for what all have in common: the task and its metric."""
        return self.groups[0].runs[0]

    def groups_at(self, n: int) -> list[Group]:
        """Return the groups with n replicas."""
        return [group for group in self.groups if group.n == n]

    def noise(self, n: int) -> SeedNoise[Key]:
        """Return the statistical model of the final metrics with n replicas."""
        return self._noise[n]

    @cached_property
    def _noise(self) -> dict[int, SeedNoise[Key]]:
        return {n: final_noise(self.groups_at(n)) for n in self.scales}


def final_noise(groups: Sequence[Group]) -> SeedNoise[Key]:
    """Return the statistical model of the final metrics of those groups that have results."""
    return SeedNoise({group.key: group.metrics_by_seed() for group in groups if group.has_results})


def load(paths: Sequence[Path]) -> ReportData:
    """Read run folders, time them, and group their runs; folders that cannot be read are listed as missing.

    Raises:
        ValueError: no folder can be read, or as for `gather`.
    """
    runs, left_out = run_folders.read_all(paths)
    timed, notes = on_machine(runs, {})
    return gather(timed, left_out + notes, failures=run_folders.failed_runs(paths))


def gather(
    runs: list[Run],
    missing: Sequence[str] = (),
    target: float | None = None,
    margin: float | None = None,
    baseline: str | None = None,
    failures: Sequence[Failure] = (),
) -> ReportData:
    """Group runs.

    Args:
        runs: with their times.
        missing: sentences on what is missing.
        target: a value of the metric as it is recorded, such as 0.86 for 86 %.
        margin: a difference of the metric as it is shown, such as 0.5 for half a point.
        baseline: the name of the implementation that the others are compared with.
        failures: the runs that have failed.

    Raises:
        ValueError: the runs are of different tasks, none of them shows a result, the target is no fraction of 1, or
            the baseline is unknown.
    """
    if len(tasks := sorted({run.config["task"] for run in runs})) > 1:
        raise ValueError(f"A report covers one task, but got runs of {', '.join(tasks)}. Pass the runs of one task.")
    if target is not None and not (0 <= target <= 1 if runs[0].in_percent else math.isfinite(target)):
        expected = "a fraction between 0 and 1, such as 0.86 for 86 %" if runs[0].in_percent else "a finite number"
        raise ValueError(f"target must be {expected}, but got {target:g}")
    results, untuned = split_tuning(runs)
    groups, duplicates = drop_duplicates(group_runs(results))
    names = list(dict.fromkeys(group.implementation for group in groups))
    # The name of an implementation also stands for its label.
    baseline = {group.runs[0].implementation: group.implementation for group in groups}.get(baseline or "", baseline)
    if baseline not in (None, *names):
        raise ValueError(f"--baseline must be one of {', '.join(map(repr, names))}, but got {baseline!r}")
    peaks = {group.key: peak for group in groups if (peak := peak_learning_rate(group.runs[0]))}
    edges = edge_notes({(name, n): scores for (_, name, n), scores in tuning_scores(runs).items()}, peaks)
    notes = [*missing, *data_differences(results), *duplicates, *find_gaps(groups), *edges]
    notes += describe_samples(results) + describe_graphs(groups) + describe_skew(groups)
    shown_target = None if target is None else runs[0].scaled(target)
    return ReportData(groups, untuned, merged(notes, runs), shown_target, margin, baseline, failures)


def group_runs(runs: list[Run]) -> list[Group]:
    """Group runs by implementation and scale, with the implementations in the order of their experiment."""

    def position(run: Run) -> int:
        return list(run.experiment.labels).index(run.implementation) if run.implementation else 0

    named = list(zip(implementation_names(runs), runs, strict=True))
    order = sorted(named, key=lambda pair: position(pair[1]))
    numbers = {name: number for number, name in enumerate(dict.fromkeys(name for name, _ in order))}
    named.sort(key=lambda pair: (numbers[pair[0]], pair[1].config["n"], pair[1].config["seed"]))
    groups = groupby(named, key=lambda pair: (pair[0], pair[1].config["n"]))
    return [Group(name, n, [run for _, run in members], numbers[name]) for (name, n), members in groups]


def drop_duplicates(groups: list[Group]) -> tuple[list[Group], list[str]]:
    """Return the groups with one run for each seed, the longest one, and sentences on what was left out."""
    unique, messages = [], []
    for group in groups:
        seeds: dict[int, Run] = {}
        for run in sorted(group.runs, key=lambda run: -len(run.records)):
            first = seeds.setdefault(run.config["seed"], run)
            if first is not run and first.folder.resolve() != run.folder.resolve():
                messages.append(f"left out: {run.folder} has the same options and seed as {first.folder}")
        unique.append(replace(group, runs=[seeds[seed] for seed in sorted(seeds)]))
    return unique, messages


def find_gaps(groups: list[Group]) -> list[str]:
    """Return sentences on unfinished runs, missing norms, and groups with several algorithms or a single seed."""
    messages = []
    without_norms = []
    for run in (run for group in groups for run in group.runs):
        if not run.finished:
            messages.append(f"{run.folder}: {len(run.records)} of {run.config['epochs']} epochs are done")
        if run.norms_or_reason is None:
            if not any(record.get("dispersion") for record in run.records):
                without_norms.append(str(run.folder))
            continue
        if isinstance(run.norms_or_reason, str):
            messages.append(run.norms_or_reason)
            continue
        recorded = set(run.norms_or_reason.epochs.tolist())
        if lost := [record["epoch"] for record in run.records if record["epoch"] not in recorded]:
            messages.append(f"{run.folder}: no norms were recorded for the epochs {', '.join(map(str, lost))}")
    if without_norms:
        folders = first_few(without_norms)
        messages.append(f"no norms were recorded, so the dispersion is unknown: {folders}")
    for group in groups:
        names = sorted({shown_name(run.config["algorithm"]) for run in group.runs})
        if len(names) > 1:
            messages.append(f"{group.implementation} at n = {group.n} mixes runs of {' and '.join(names)}")
    if single := [f"{group.implementation} at n = {group.n}" for group in groups if len(group.runs) == 1]:
        messages.append(f"only one seed, so differences may be due to chance: {first_few(single)}")
    return messages


def merged(notes: Sequence[str], runs: Sequence[Run]) -> list[str]:
    """Return notes without repetitions, with one line for those that say the same of several folders or methods."""
    names = {name for run in runs for name in (run.experiment_label, run.label, run.config["algorithm"])}
    subjects: dict[tuple[str, str], list[str]] = {}
    for note in dict.fromkeys(notes):
        match = re.fullmatch("(left out: |)(.+?): (.+)", note)
        if match and (match[2] in names or Path(match[2]).is_dir()):
            subjects.setdefault((match[1], f": {match[3]}"), []).append(match[2])
        else:
            subjects[note, ""] = []
    return [start + first_few(alike) + end for (start, end), alike in subjects.items()]


def first_few(names: list[str]) -> str:
    """Return the first three names, and the number of the others."""
    others = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return ", ".join(names[:3]) + others


def implementation_names(runs: list[Run]) -> list[str]:
    """Return the name of each run's implementation.

    Runs of an experiment have the name that the experiment gives them; others are named by algorithm, graph and all
    options that differ between them.
    """
    names = [run.experiment_label for run in runs]
    unnamed = [run for run, name in zip(runs, names, strict=True) if name is None]
    differing = naming_options(unnamed)
    options = [configuration.flat(run.config) for run in runs]
    suffixes = [", ".join(f"{key}={values.get(key)}" for key in differing) for values in options]
    has_scales = len({run.config["n"] for run in unnamed}) > 1
    methods = [label_at_any_scale(run) if has_scales else run.label for run in runs]
    labels = [
        name or (f"{method} ({suffix})" if suffix else method)
        for method, name, suffix in zip(methods, names, suffixes, strict=True)
    ]
    # Runs from before and after a change of the task file or the data are not seeds of one implementation.
    return [label + version for label, version in zip(labels, version_labels(runs), strict=True)]


def naming_options(runs: list[Run]) -> list[str]:
    """Return the options that tell runs apart, other than those that their labels show."""
    if not runs:
        return []
    options = [configuration.flat(run.config) for run in runs]

    def differs(key: str, values: Iterable[object]) -> bool:
        is_fitted = key in FITTED_OPTIONS
        pairs = {(run.config["n"] * is_fitted, str(value)) for run, value in zip(runs, values, strict=True)}
        return len(pairs) > len(dict(pairs))

    left_out = {*VARYING_OPTIONS, "graph", "algorithm", "allreduce_backend"}
    if {values.get("compression") for values in options} <= {"none", "int4"}:
        left_out.add("compression")
    # A recipe fits the base rate to each graph, so that the peak stays the same.
    peaks = [peak_learning_rate(run) for run in runs]
    if all(peaks) and not differs("lr.base", (f"{peak:.9g}" for peak in peaks)):
        left_out.add("lr.base")
    return [key for key in options[0] if key not in left_out and differs(key, (values.get(key) for values in options))]


def label_at_any_scale(run: Run) -> str:
    """Return the label of a run without Ada's dense start, whose value follows from the number of replicas."""
    size = run.config["n"] // int(run.config.get("group_size") or 1)
    return run.label.replace(f"ada:k0={dense_start(size)},", "ada:k0=dense,")


def is_tuning(run: Run) -> bool:
    """Return whether an experiment has tried a learning rate by this run, on validation samples."""
    return run.is_validated and run.implementation is not None


def split_tuning(runs: list[Run]) -> tuple[list[Run], list[Run]]:
    """Return the runs that show results, and those by which experiments have chosen learning rates.

    The latter are evaluated on validation samples, and cannot be compared with results on the test set.

    Raises:
        ValueError: there are no results.
    """
    tuning = {id(run) for run in (*filter(is_tuning, runs), *outdone(runs))}
    results = [run for run in runs if id(run) not in tuning]
    if not results:
        raise ValueError(
            f"Found {len(runs)} runs that tune the learning rate, but no final runs yet. Run hvd-gossip dbench "
            "again to print their validation losses, and without tune_only to train the final runs."
        )
    return results, [run for run in runs if id(run) in tuning]


def tuning_scores(runs: list[Run]) -> dict[tuple[Path, str, int], dict[Choice, float]]:
    """Return the score of each choice that was tried on validation samples, by experiment, implementation and scale."""
    scores: dict[tuple[Path, str, int], dict[Choice, float]] = {}
    for run in runs:
        if run.is_validated and run.finished and (name := run.experiment_label):
            value = validation_score(run.records[-1], run.info["task"]["metric"], run.experiment.tune_by)
            scores.setdefault((run.folder.parent, name, run.config["n"]), {})[choice_of(run)] = value
    return scores


def outdone(runs: list[Run]) -> list[Run]:
    """Return the results of experiments with a choice that another one has beaten, then or when more were tried."""
    results: dict[tuple[Path, str, int], list[Run]] = {}
    for run in runs:
        if (name := run.experiment_label) and not run.is_validated:
            results.setdefault((run.folder.parent, name, run.config["n"]), []).append(run)
    scores, beaten = tuning_scores(runs), []
    for key, members in results.items():
        if len(choices := set(map(choice_of, members))) > 1:
            tried = {choice: value for choice, value in scores.get(key, {}).items() if choice in choices}
            chosen = best_choice(tried) if tried else common_choice(members)
            beaten += [run for run in members if choice_of(run) != chosen]
    return beaten


def common_choice(runs: list[Run]) -> Choice:
    """Return the choice that further seeds have taken, or else the one with the best result."""
    seeds = Counter(map(choice_of, runs))
    results = ((choice_of(run), score(run.final_metric(), run.higher_is_better)) for run in runs)
    return min((-seeds[choice], -result, choice) for choice, result in results)[2]


def choice_of(run: Run) -> Choice:
    """Return the learning rate and the setting that an experiment has given a run."""
    has_own_rate = re.search(r"-s\d+-l?r[-+.e\d]+($|@|-tuning)", run.folder.name)
    setting = setting_in(run.folder) if run.implementation else ""
    # A recipe may fit its rate to the setting, and to the samples that validation leaves.
    return Choice(learning_rate(run) if has_own_rate or not setting else 0.0, setting)


def learning_rate(run: Run) -> Any:
    """Return the learning rate of one replica."""
    return run.config.get("lr", {}).get("base")


def peak_learning_rate(run: Run) -> float | None:
    """Return the learning rate after scaling and warmup, or None if it is not recorded."""
    scaling = run.config.get("lr", {}).get("scaling", "linear")
    if scaling == "effective":
        recorded = run.info.get("peak_lr")
        return recorded if isinstance(recorded, float) else None
    if scaling == "neighbors" and run.has_graph:
        # The graph decides the factor, so only the records know it.
        peak = float(np.fmax.reduce(run.values("lr")))
        return peak if math.isfinite(peak) else None
    base = learning_rate(run)
    return base * recipe.SCALING[scaling](run.config["n"]) if base and scaling in recipe.SCALING else None


def describe_graphs(groups: Sequence[Group]) -> list[str]:
    """Return notes on graphs that a report cannot build, and on lattices whose bytes were counted unsliced."""
    unknown = {group.implementation: None for group in groups if group.graph_name not in (None, "auto", *GRAPHS)}
    unsliced = {
        group.implementation: None
        for group in groups
        for run in group.runs
        if group.graph_name in LATTICES and counts_whole_models(run.info)
    }
    notes = {
        "the spectral gap of an unregistered graph is unknown, unless you pass its file with --extension": unknown,
        "these runs recorded one model for each neighbor, but dense lattices send at most three": unsliced,
    }
    return [f"{text}: {first_few(list(names))}" for text, names in notes.items() if names]


def describe_skew(groups: Sequence[Group]) -> list[str]:
    """Return a note on non-IID runs of earlier releases."""
    names = list(dict.fromkeys(group.implementation for group in groups if group.runs[0].has_partial_steps))
    text = "replicas with small non-IID shards had no batch in many steps, which handicaps allreduce, so repeat"
    return [f"{text}: {first_few(names)}"] if names else []


def describe_samples(runs: Sequence[Run]) -> list[str]:
    """Return a note if single replicas were evaluated on a part of the test set."""
    sizes = [(record.get("replica_test_samples"), record.get("test_samples")) for run in runs for record in run.records]
    counts = sorted({own for own, whole in sizes if isinstance(own, int) and own != whole})
    if not counts:
        return []
    text = " or ".join(f"{count:,}" for count in counts)
    return [f"single replicas were evaluated on {text} test samples, so do not compare them with the averaged model"]
