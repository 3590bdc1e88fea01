"""What else differs between the runs that a verdict compares: steps, batches, other options and tuning."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from hvd_gossip.dbench.report.groups import VARYING_OPTIONS, Group, ReportData, choice_of, peak_learning_rate
from hvd_gossip.dbench.report.phrases import listed, names_of
from hvd_gossip.dbench.runs import Run
from hvd_gossip.train import config as configuration

__all__ = ["batch_size", "describe", "describe_tuning", "differing_options", "held_equal", "steps"]

METHOD_OPTIONS = ("graph", "algorithm", "allreduce_backend", "compression", "group_size", "fit_to_link")
"""Options that make up the methods that are compared."""
COVERED_OPTIONS = ("epochs", "data.batch_size", "data.accumulation", "lr.base", "channels_last")
"""Options that the sentences cover in other words, or that change only the rounding."""


def describe(data: ReportData, groups: Sequence[Group]) -> list[str]:
    """Return two sentences: on the steps, batches and other options of finished groups, and on their tuning."""
    return [describe_training(groups), describe_tuning(data, groups)]


def steps(run: Run) -> int:
    """Return the steps that a replica has taken."""
    return int(run.records[-1]["step"])


def batch_size(run: Run) -> int | None:
    """Return the batch size of one replica, with the batches that it accumulates."""
    data = run.config.get("data", {})
    size: int | None = data.get("batch_size")
    return size and size * (data.get("accumulation") or 1)


def held_equal(groups: Sequence[Group]) -> str:
    """Return what groups were given the same of: "epochs", "steps", "bytes", "time" or "nothing"."""
    runs = [run for group in groups for run in group.runs]
    budgets = {(run.folder.parent, run.experiment.budget) if run.implementation else None for run in runs}
    if len(budgets) == 1 and (found := budgets.pop()) and found[1] != "epochs":
        return found[1] + " on another machine" * (found[1] == "time" and any(run.info.get("retimed") for run in runs))
    return "epochs" if len({run.config["epochs"] for run in runs}) == 1 else "nothing"


def describe_training(groups: Sequence[Group]) -> str:
    runs = [run for group in groups for run in group.runs]
    counts = sorted(set(map(steps, runs)))
    sizes = sorted({size for run in runs if (size := batch_size(run))})
    # Implementations are compared fairly if only the seed changes the steps.
    by_seed = {(run.config["seed"], steps(run)) for run in runs}
    have_same_seeds = len({frozenset(group.metrics_by_seed()) for group in groups}) == 1
    follow_seed = have_same_seeds and len(by_seed) == len(dict(by_seed))
    differing = [
        f"{name} ({values[0]:,} to {values[-1]:,})"
        for name, values in {"steps": [] if follow_seed else counts, "batch size": sizes}.items()
        if len(values) > 1
    ]
    differing += differing_options(groups)
    if differing:
        budget = held_equal(groups)
        given = "" if budget in ("epochs", "steps", "nothing") else f"were given equal {budget}, and "
        return f"These runs {given}also differ in {listed(differing)}."
    batches = f" with batches of {sizes[0]:,}" if sizes else ""
    if len(counts) > 1:
        return f"All take the same steps{batches}: {counts[0]:,} to {counts[-1]:,}, depending on the seed."
    return f"All take {counts[0]:,} steps{batches}."


def differing_options(groups: Sequence[Group]) -> list[str]:
    """Return the other options that differ and affect what is learned, each with the groups that deviate."""
    options = [configuration.flat(group.runs[0].config) for group in groups]
    ignored = (*VARYING_OPTIONS, *METHOD_OPTIONS, *COVERED_OPTIONS)
    found = []
    for name in options[0]:
        values = [str(of_group.get(name)) for of_group in options]
        usual = statistics.mode(values)
        deviating = [group for group, value in zip(groups, values, strict=True) if value != usual]
        if deviating and name not in ignored and not name.startswith("clock."):
            found.append(f"{name} ({names_of(deviating)})")
    return found


def describe_tuning(data: ReportData, groups: Sequence[Group]) -> str:
    """Return the sentences on how the learning rates and the settings of groups were chosen."""
    text = describe_rates(data, groups)
    searched = [group for group in groups if choice_of(group.runs[0]).setting]
    return f"{text} Further options were tuned on validation data for {names_of(searched)}." if searched else text


def describe_rates(data: ReportData, groups: Sequence[Group]) -> str:
    searches = [searched_runs(data, group) for group in groups]
    tuned = [group for group, search in zip(groups, searches, strict=True) if search]
    if not tuned:
        rates = {f"{rate:.3g}" for group in groups if (rate := peak_learning_rate(group.runs[0]))}
        if len(rates) > 1:
            return "Their peak learning rates differ, and the records show no tuning."
        return "They share one learning rate, and the records show no tuning."
    is_validated = all(any(run.is_validated for run in search) for search in searches if search)
    samples = "validation data" if is_validated else "the test set"
    if len(tuned) == len(groups):
        return f"Each learning rate was tuned on {samples}."
    return f"The learning rate was tuned on {samples} only for {names_of(tuned)}."


def searched_runs(data: ReportData, group: Group) -> list[Run]:
    """Return the runs that have tried other learning rates for a group."""
    first = group.runs[0]
    place = first.folder.parent, first.implementation, first.config["n"]
    same = (run for run in data.untuned if (run.folder.parent, run.implementation, run.config["n"]) == place)
    return [run for run in same if choice_of(run).rate != choice_of(first).rate]
