"""The beginning of a report: which implementation ends best, and how far each one is from the baseline."""

from __future__ import annotations

import math
from itertools import takewhile
from typing import NamedTuple

import numpy as np

from hvd_gossip.dbench.compare import bytes_between_nodes, bytes_per_step, format_bytes
from hvd_gossip.dbench.report import conditions
from hvd_gossip.dbench.report.groups import Group, ReportData, choice_of, peak_learning_rate
from hvd_gossip.dbench.report.phrases import amount, effect_text, listed, names_of, plus_minus, quoted
from hvd_gossip.dbench.report.summary import seeds
from hvd_gossip.dbench.runs import Run, data_differences
from hvd_gossip.dbench.seed_noise import Estimate
from hvd_gossip.utils.plotting import counted
from hvd_gossip.utils.tables import Rows, without_empty_columns

__all__ = ["Comparison", "compare", "comparisons", "explanation", "numbers", "ranked", "sentences", "table"]

POINTS = 0.5
PART = 0.01
"""The default margin: of a metric in percent, and of any other as a fraction of the baseline's value."""


class Comparison(NamedTuple):
    """The final metric of one group beside that of another at the same scale.

    Attributes:
        group: its runs.
        reference: those that it is compared with.
        difference: the metric of the group minus that of the reference.
        margin: a difference that does not matter.
    """

    group: Group
    reference: Group
    difference: Estimate
    margin: float

    @property
    def gain(self) -> Estimate:
        """The difference with the sign that makes it positive if the group is better."""
        return self.difference.times(self.group.sign)

    @property
    def equivalence(self) -> str:
        """Whether the interval lies within the margin ("yes"), outside it ("no"), or neither ("inconclusive")."""
        size = abs(self.difference.value)
        if size + self.difference.half_width < self.margin:
            return "yes"
        return "no" if size - self.difference.half_width > self.margin else "inconclusive"

    @property
    def verdict(self) -> str:
        """What the interval says, in a few words."""
        direction = "better" if self.gain.value > 0 else "worse"
        if self.equivalence == "yes":
            return f"{direction}, but within {self.margin:g}" if self.gain.is_clear else f"within {self.margin:g}"
        if self.gain.is_clear:
            return direction
        # An unstable method can end far behind with all of its seeds, and still have an interval that includes zero.
        gaps = np.subtract.outer(self.group.final_metrics(), self.reference.final_metrics())
        is_apart = (gaps * np.sign(self.difference.value)).min() > self.margin
        return f"inconclusive, but {direction} with every seed" if is_apart and min(gaps.shape) > 1 else "inconclusive"


def compare(data: ReportData, group: Group, reference: Group) -> Comparison:
    """Compare two groups of one scale that have results."""
    difference = data.noise(group.n).difference(group.key, reference.key)
    is_percent = reference.runs[0].in_percent
    usual = POINTS if is_percent else float(f"{PART * abs(reference.mean(Run.final_metric)):.2g}")
    return Comparison(group, reference, difference, data.margin or usual)


def comparisons(data: ReportData, n: int) -> list[Comparison]:
    """Compare each group of a scale with the baseline, if both have results."""
    groups = [group for group in data.groups_at(n) if group.has_results]
    baseline = next((group for group in groups if group.implementation == data.baseline), None)
    return [compare(data, group, baseline) for group in groups if baseline and group is not baseline]


def ranked(data: ReportData, n: int) -> list[Group]:
    """Return the groups of a scale, the best first. Those with unfinished or diverged runs come last."""
    return sorted(data.groups_at(n), key=lambda group: -group.quality if group.has_results else math.inf)


def sentences(data: ReportData) -> list[str]:
    """Return a paragraph for each scale, and one for each reason why implementations have failed."""
    failed: dict[str, list[str]] = {}
    for (name, n), reason in data.failed.items():
        failed.setdefault(reason, []).append(f"{quoted(name)} with {counted(n)}")
    reasons = [f"{listed(names)} failed: {reason}" for reason, names in failed.items()]
    return [paragraph(data, n) for n in data.scales] + reasons


def paragraph(data: ReportData, n: int) -> str:
    groups = ranked(data, n)
    complete = [group for group in groups if group.has_results]
    parts = [f"With {counted(n)}, {describe_best(data, complete)}", *describe_differences(data, n)]
    if diverged := [group for group in groups if group.has_diverged]:
        parts.append(f"{names_of(diverged)} diverged with at least one seed.")
    running = [group for group in groups if group.key not in data.failed]
    if unfinished := [group for group in running if group.unfinished and not group.has_diverged]:
        parts.append(f"Not finished, and not compared: {names_of(unfinished)}.")
    if len(complete) > 1:
        parts += conditions.describe(data, complete)
    if data_differences([run for group in complete for run in group.runs]):
        parts.append("The runs were trained on different data.")
    return " ".join(parts)


def describe_best(data: ReportData, groups: list[Group]) -> str:
    """Return the sentences on the first of the ranked groups, without the start of the first sentence."""
    if not groups:
        return "no implementation has a final result with every seed."
    best, *others = groups
    run = best.runs[0]
    name = quoted(best.implementation)
    value = run.format(best.mean(Run.final_metric)) + " %" * run.in_percent
    if not others:
        return f"{name} has a final {run.metric} of {value}."
    leads = [compare(data, best, other) for other in others]
    winner = f"{name} has the best final {run.metric}, {value}"
    if math.isnan(leads[0].difference.half_width):
        reason = "one seed each" if all(len(group.runs) == 1 for group in groups) else "seeds that do not vary"
        return f"{winner}. With {reason}, any difference may be due to chance."
    # A group that ends behind a clearly worse one is not tied with the best. Its own seeds vary too much.
    tied = [lead.reference for lead in takewhile(lambda lead: not lead.difference.is_clear, leads)]
    noisy = [lead.reference for lead in leads[len(tied) :] if not lead.difference.is_clear]
    doubt = f" Further behind, but too variable between seeds to be sure: {names_of(noisy)}." if noisy else ""
    if tied:
        return f"{winner}, but the seeds cannot separate it from {names_of(tied)}.{doubt}"
    if noisy:
        return f"{winner}.{doubt}"
    lead = effect_text(run, leads[0].difference)
    return f"{winner}, and is clearly ahead of all others: {lead} from the next, {quoted(others[0].implementation)}."


def describe_differences(data: ReportData, n: int) -> list[str]:
    """Return a sentence on those that are clearly better than the baseline, and one on those that are clearly worse."""
    clear = [found for found in comparisons(data, n) if found.difference.is_clear]
    parts = []
    for word, sign in (("better", 1), ("worse", -1)):
        members = [found for found in clear if sign * found.gain.value > 0]
        if not members:
            continue
        sizes = sorted(abs(found.difference.value) for found in members)
        run = data.first_run
        extent = amount(run, sizes[-1])
        if len(members) > 1:
            extent = f"{amount(run, sizes[0]).removesuffix(' points')} to {extent}"
        members.sort(key=lambda found: -found.gain.value)
        names = names_of([found.group for found in members])
        parts.append(f"Clearly {word} than {quoted(data.baseline)}, by {extent}: {names}.")
    return parts


def table(data: ReportData) -> Rows:
    """Return a row of text for each group, at each scale the best first and the failed ones last."""
    rows: Rows = []
    for n in all_scales(data):
        found = {comparison.group.key: comparison for comparison in comparisons(data, n)}
        rows += [row(data, group, found.get(group.key)) for group in ranked(data, n)]
        shown = {group.implementation for group in data.groups_at(n)}
        for name in (name for name, scale in data.failed if scale == n and name not in shown):
            rows.append({"implementation": name, "n": scale_cell(data, n), "verdict": "failed"})
    fullest = max(rows, key=len)
    columns = dict.fromkeys(fullest, "")
    return without_empty_columns([columns | cells for cells in rows])


def all_scales(data: ReportData) -> list[int]:
    """Return the scales of the report, and those at which all runs have failed."""
    return sorted({*data.scales, *(n for _, n in data.failed)})


def scale_cell(data: ReportData, n: int) -> int | str:
    return n if len(all_scales(data)) > 1 else ""


def row(data: ReportData, group: Group, comparison: Comparison | None) -> dict[str, object]:
    run = group.runs[0]
    mean = group.mean(Run.final_metric)
    rate = peak_learning_rate(run)
    verdict = "baseline" if group.implementation == data.baseline and len(data.groups) > 1 else ""
    if not group.has_results:
        verdict = "diverged" if group.has_diverged else "unfinished"
    if group.key in data.failed:
        verdict = "failed"
    return {
        "implementation": group.implementation,
        "n": scale_cell(data, group.n),
        "seeds": seeds(group),
        f"final {run.metric_title}": "" if math.isnan(mean) else run.format(mean),
        "difference": plus_minus(run, comparison.difference) if comparison else "",
        "verdict": comparison.verdict if comparison else verdict,
        "steps": f"{max(map(conditions.steps, group.runs)):,}",
        "batch": conditions.batch_size(run),
        "peak learning rate": f"{rate:.3g}" if rate else "",
        "tuned options": choice_of(run).setting.replace(",", ", "),
        "sent per step": format_bytes(group.mean(bytes_per_step)),
        "between nodes": format_bytes(group.mean(bytes_between_nodes)),
    }


def explanation(data: ReportData) -> str:
    """Return the text that explains the table."""
    return f"{describe_intervals(data)} {describe_bytes(data)}".strip()


def describe_bytes(data: ReportData) -> str:
    text = '"Sent per step" counts the bytes of the average replica, including those that stay within a node'
    unknown = [group for group in data.groups if math.isnan(group.mean(bytes_between_nodes))]
    if len(unknown) == len(data.groups):
        return f"{text}. The records do not tell how many cross between nodes."
    text += ', and "between nodes" those that it sends to other nodes.'
    return f"{text} The records of {names_of(unknown)} do not tell the latter." if unknown else text


def describe_intervals(data: ReportData) -> str:
    found = [each for n in data.scales for each in comparisons(data, n) if not math.isnan(each.difference.half_width)]
    if not found:
        return ""
    text = (
        f"Differences are from {quoted(data.baseline)}. ± is a 95 % interval over seeds that allows for comparing all "
        'pairs (Tukey). "Better" and "worse" mean that it excludes zero, and "within" that it rules out a larger '
        "difference. An inconclusive difference may be real."
    )
    if any(len(group.runs) == 1 for each in found for group in (each.group, each.reference)):
        text += " An implementation with one seed is assumed to vary as much as the others."
    return text


def numbers(data: ReportData) -> Rows:
    """Return a row of numbers for each comparison with the baseline that has an interval."""
    found = (comparison for n in data.scales for comparison in comparisons(data, n))
    return [number_row(comparison) for comparison in found if not math.isnan(comparison.difference.half_width)]


def number_row(comparison: Comparison) -> dict[str, object]:
    group, reference, difference, margin = comparison
    _, low, high = difference.interval
    return {
        "n": group.n,
        "implementation": group.implementation,
        "seeds": len(group.runs),
        "held equal": conditions.held_equal([group, reference]),
        "time / baseline": group.mean(lambda run: run.elapsed[-1]) / reference.mean(lambda run: run.elapsed[-1]),
        "difference": difference.value,
        "p": difference.p,
        "significant": "yes" if difference.is_clear else "no",
        "equivalent": comparison.equivalence,
        "visible from": difference.detectable,
        "test": "paired" if difference.is_paired else "unpaired",
        "margin": margin,
        "low": low,
        "high": high,
        "baseline": reference.implementation,
        "verdict": comparison.verdict,
    }
