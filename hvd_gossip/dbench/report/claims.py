"""What the runs say about the three observations of DBench's paper, and about its claim for Ada.

Each answer is a weighted sum of final metrics, such as a difference or a slope, so one kind of interval serves all.

Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from itertools import combinations, compress
from typing import Any, NamedTuple

import numpy as np

from hvd_gossip.algorithms import algorithm
from hvd_gossip.dbench.compare import bytes_per_step
from hvd_gossip.dbench.report import connections, scaling
from hvd_gossip.dbench.report.groups import Group, ReportData, weighted_sum
from hvd_gossip.dbench.report.panel import Panel, draw_band
from hvd_gossip.dbench.report.significance import usual_margin
from hvd_gossip.dbench.runs import Run, score
from hvd_gossip.dbench.statistics import Interval
from hvd_gossip.train.adaptive_graph import ADA
from hvd_gossip.utils.plotting import counted, grid, label_axis, legend, whole_ticks
from hvd_gossip.utils.tables import Rows

__all__ = ["TITLE", "Claim", "answers", "plot"]

TITLE = "The claims of DBench's paper"
REPRODUCED = "reproduced"
PARTLY = "partly reproduced"
NOT_REPRODUCED = "not reproduced"
INCONCLUSIVE = "inconclusive"
MIN_POINTS = 3
"""The number of implementations that a trend needs."""
ORDERED_PART = 3 / 4
"""If fewer pairs of implementations follow a trend, it may come from one outlier."""


class Claim(NamedTuple):
    """A claim with its answer.

    Attributes:
        statement: what the paper claims.
        verdict: whether the runs reproduce it.
        evidence: one sentence with the measured effect and its uncertainty.
        effect: the number that decides the verdict, in the unit of the metric.
        draw: plots the evidence on the given axes.
    """

    statement: str
    verdict: str
    evidence: str
    effect: Interval
    draw: Callable[[Any], None]

    def __str__(self) -> str:
        return f"{self.statement}: {self.verdict}. {self.evidence}"


def answers(data: ReportData) -> list[Claim]:
    """Return the claims for which there are runs. Those about a single scale use the largest one that has the runs."""
    scales = [groups for n in data.scales if (groups := compared_groups(data, n))]
    found = [scale_claim(data, scales)]
    for answer in (neighbors_claim, dispersion_claim, ada_claim):
        by_scale = (answer(data, groups) for groups in reversed(scales))
        found.append(next(filter(None, by_scale), None))
    return [claim for claim in found if claim]


def compared_groups(data: ReportData, n: int) -> list[Group]:
    """Return the finished groups of a scale that run the paper's algorithms, on the workload of the first of them."""
    groups = [group for group in plain_groups(data) if group.n == n and group.has_results]
    return connections.distinct([group for group in groups if group.workload == groups[0].workload])


def plain_groups(data: ReportData) -> list[Group]:
    """Return the groups that run the paper's algorithms. No other method may change a verdict or its interval."""
    return [group for group in data.groups if is_plain(group.runs[0])]


def is_plain(run: Run) -> bool:
    """Return whether a run is an allreduce without quantization, or D-PSGD on a graph."""
    if run.centralized:
        return not run.has_four_bits
    method = algorithm(run.config["algorithm"])
    return method.name == "dpsgd" and not method.capabilities.corrects_momentum


def scale_claim(data: ReportData, scales: list[list[Group]]) -> Claim | None:
    """Compare the smallest and the largest scale that have graphs."""
    scales = [groups for groups in scales if not all(group.centralized for group in groups)]
    if len(scales) < 2:
        return None
    small = {group.implementation: group for group in scales[0]}
    pairs = [(group, small[group.implementation]) for group in scales[-1] if group.implementation in small]
    graphs = [pair for pair in pairs if not pair[0].centralized]
    if not graphs:
        return None
    effect = mean_difference(data, graphs)
    last, first = graphs[0]
    subject = f"on average over {len(graphs)} graphs" if len(graphs) > 1 else f"with {first.implementation}"
    evidence = f"From {first.n:,} to {last.n:,} replicas, {describe_change(data, effect)} {subject}"
    for pair in pairs:
        if pair[0].centralized:
            evidence += f", and by {describe(data, mean_difference(data, [pair]))} with {pair[0].implementation}"
    names = {group.implementation for group, _ in pairs}
    shown = [group for groups in scales for group in groups if group.implementation in names]
    draw = partial(scaling.draw_metric, groups=shown)
    return Claim("More replicas give a worse model", verdict_of(data, effect, -1), f"{evidence}.", effect, draw)


def neighbors_claim(data: ReportData, groups: list[Group]) -> Claim | None:
    return trend_claim(data, groups, "More neighbors give a better model", connections.NEIGHBORS, 1)


def dispersion_claim(data: ReportData, groups: list[Group]) -> Claim | None:
    # The replicas of an allreduce are equal, which a logarithmic scale cannot show.
    graphs = [group for group in groups if not group.centralized]
    return trend_claim(data, graphs, "More dispersion gives a worse model", connections.GINI, -1)


def trend_claim(data: ReportData, groups: list[Group], statement: str, quantity: str, direction: int) -> Claim | None:
    """Fit a line to the final metric over the logarithm of a quantity. With direction 1, more should be better."""
    value, _ = connections.QUANTITIES[quantity]
    means = np.array([group.mean(value) for group in groups])
    groups = list(compress(groups, means > 0))
    x = np.log2(means[means > 0])
    if len(groups) < MIN_POINTS or np.allclose(x, x[0]):
        return None
    centered = x - x.mean()
    effect = weighted_sum(groups, centered / np.square(centered).sum(), plain_groups(data))
    expected = [direction * quality(group) for group in groups]
    pairs = [(i, j) for i, j in combinations(np.argsort(x), 2) if not np.isclose(x[i], x[j])]
    ordered = sum(expected[i] < expected[j] for i, j in pairs)
    verdict = verdict_of(data, effect, direction)
    if verdict == REPRODUCED and ordered < ORDERED_PART * len(pairs):
        verdict = PARTLY
    evidence = (
        f"With {counted(groups[0].n)}, {describe_change(data, effect)} for each doubling of the {quantity}, and "
        f"{ordered} of {len(pairs)} pairs of implementations are in the claimed order."
    )
    return Claim(statement, verdict, evidence, effect, partial(draw_trend, groups=groups, quantity=quantity))


def ada_claim(data: ReportData, groups: list[Group]) -> Claim | None:
    """Compare the first of Ada's schedules with allreduce, and with the best other graph."""
    ada = next(filter(is_ada, groups), None)
    baseline = next((group for group in groups if group.centralized), None)
    if not ada or not baseline or ada.n == 1:
        return None
    effect = mean_difference(data, [(ada, baseline)])
    gain = oriented(data, effect, 1)
    margin = data.margin or usual_margin(baseline)
    verdict = INCONCLUSIVE
    if gain.low > -margin:
        verdict = REPRODUCED
    elif gain.high < 0 and gain.estimate < -margin:
        verdict = NOT_REPRODUCED
    traffic = ada.mean(bytes_per_step) / baseline.mean(bytes_per_step)
    evidence = (
        f"With {counted(ada.n)}, {ada.implementation} sends {traffic:.1f} times the bytes of "
        f"{baseline.implementation}, and its {data.first_run.metric} differs by {describe(data, effect)}"
    )
    if others := [group for group in groups if not group.centralized and not is_ada(group)]:
        best = max(others, key=quality)
        difference = describe(data, mean_difference(data, [(ada, best)]))
        evidence += f"; it differs from the best other graph, {best.implementation}, by {difference}"
    draw = partial(draw_curves, groups=groups)
    return Claim("Ada matches centralized training", verdict, f"{evidence}.", effect, draw)


def is_ada(group: Group) -> bool:
    return not group.centralized and group.runs[0].config["graph"].partition(":")[0].strip() == ADA


def quality(group: Group) -> float:
    """Return the mean final metric, with the sign that makes higher values better."""
    return score(group.mean(Run.final_metric), group.runs[0].higher_is_better)


def mean_difference(data: ReportData, pairs: list[tuple[Group, Group]]) -> Interval:
    """Return the final metric of the first group of a pair minus that of the second, averaged over the pairs."""
    groups = [group for pair in pairs for group in pair]
    return weighted_sum(groups, [1 / len(pairs), -1 / len(pairs)] * len(pairs), plain_groups(data))


def oriented(data: ReportData, effect: Interval, direction: int) -> Interval:
    """Return an effect with the sign that makes it positive if the model gets better (direction 1) or worse (-1)."""
    if (direction > 0) == data.first_run.higher_is_better:
        return effect
    return Interval(-effect.estimate, -effect.high, -effect.low)


def verdict_of(data: ReportData, effect: Interval, direction: int) -> str:
    claimed = oriented(data, effect, direction)
    if claimed.low > 0:
        return REPRODUCED
    return NOT_REPRODUCED if claimed.high < 0 else INCONCLUSIVE


def describe_change(data: ReportData, effect: Interval) -> str:
    return f"the {data.first_run.metric} changes by {describe(data, effect)}"


def describe(data: ReportData, effect: Interval) -> str:
    """Return an effect with its unit and uncertainty."""
    digits, unit = (".2f", " points") if data.first_run.in_percent else (".3g", "")
    if math.isnan(effect.low):
        return f"{effect.estimate:+{digits}}{unit} (too few seeds for an interval)"
    return f"{effect.estimate:+{digits}} ± {effect.high - effect.estimate:{digits}}{unit}"


def plot(data: ReportData) -> Panel:
    """Plot the evidence for each claim."""
    claims = answers(data)
    if not claims:
        text = "No plot: this requires finished runs of a graph at two scales, three graphs, or Ada and allreduce."
        return Panel("claims", TITLE, text, None, [])
    columns = 2 if len(claims) == 4 else len(claims)
    figure, axes = grid(len(claims) // columns, columns, shared=False)
    rows: Rows = []
    for axis, claim in zip(axes.flat, claims, strict=True):
        claim.draw(axis)
        axis.set_title(f"{claim.statement}:\n{claim.verdict}", fontsize=11)
        rows.append({"claim": claim.statement, "verdict": claim.verdict, **claim.effect._asdict()})
    legend(figure)
    caption = (
        "The three observations of arXiv:2509.12213 and its claim for Ada, as far as there are runs for them. The "
        "verdicts use allreduce and D-PSGD with the same model, epochs and batch size, and omit implementations with "
        "unfinished or diverged runs. ± is a 95 % interval over seeds. With fewer than three common seeds, it assumes "
        "that all implementations vary equally between seeds. Bars and bands show the range of the seeds."
    )
    return Panel("claims", TITLE, caption, figure, rows)


def draw_trend(axis: Any, groups: list[Group], quantity: str) -> None:
    value, _ = connections.QUANTITIES[quantity]
    for group in groups:
        connections.draw_points(axis, group, value, "log")
    axis.set_xscale("log")
    label_axis(axis, f"{groups[0].runs[0].metric_title}, n = {groups[0].n:,}", quantity)


def draw_curves(axis: Any, groups: list[Group]) -> None:
    for group in groups:
        values = group.curves(Run.metric_values)
        draw_band(axis, group, np.arange(1, values.shape[1] + 1), values)
    label_axis(axis, f"{groups[0].runs[0].metric_title}, n = {groups[0].n:,}", "epoch")
    whole_ticks(axis)
