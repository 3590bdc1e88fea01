"""What the runs say about the claims of both papers. All intervals come from the model of the final scores.

Sources: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213; Zhang et al.,
Improving Efficiency in Large-Scale Decentralized Distributed Training (2020), arXiv:2002.01119.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import combinations
from typing import Any, NamedTuple

from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.dbench.compare import bytes_between_nodes, bytes_per_step
from hvd_gossip.dbench.report import conditions, connections, final_scores, scaling
from hvd_gossip.dbench.report.groups import Group, Key, ReportData, final_noise
from hvd_gossip.dbench.report.panel import Panel, Plot, arrange, draw_band
from hvd_gossip.dbench.report.phrases import amount, effect_text, names_of, quoted
from hvd_gossip.dbench.runs import Run
from hvd_gossip.dbench.seed_noise import Estimate, slope_weights
from hvd_gossip.train.adaptive_graph import ADA
from hvd_gossip.utils import formulas
from hvd_gossip.utils.plotting import counted, label_axis, whole_ticks, zoom_to_results
from hvd_gossip.utils.tables import Rows

__all__ = ["Claim", "answers", "can_show_trends", "plot", "with_shared_conditions"]

DBENCH = "DBench and Ada, arXiv:2509.12213"
SPECTRAL_GAP = "(A)D-PSGD with a larger spectral gap, arXiv:2002.01119"
REPRODUCED = "reproduced"
PARTLY = "partly reproduced"
NOT_REPRODUCED = "not reproduced"
INCONCLUSIVE = "inconclusive"
MIN_POINTS = 3
"""The number of implementations that a trend needs."""
TITLE_WIDTH = 48
FEWER_STEPS = 0.9
"""Below this ratio, the steps of two scales differ by more than the rounding to whole epochs."""


class Claim(NamedTuple):
    """A claim with its answer.

    Attributes:
        paper: where it is made.
        statement: what the paper claims.
        verdict: whether the runs reproduce it.
        evidence: sentences with the measured effect and its uncertainty.
        conditions: sentences on what else differs between the runs, and on their tuning.
        effect: the number that decides the verdict, in the unit of the metric.
        draw: plots the evidence on the given axes.
        subject: the implementation that the verdict is about, if several were run for the same claim.
        caveat: what the verdict must not be quoted without.
    """

    paper: str
    statement: str
    verdict: str
    evidence: str
    conditions: list[str]
    effect: Estimate
    draw: Callable[[Any], None]
    subject: str = ""
    caveat: str = ""

    @property
    def outcome(self) -> str:
        """The verdict with its caveat."""
        return f"{self.verdict}, but {self.caveat}" if self.caveat else self.verdict

    @property
    def headline(self) -> str:
        """The statement with its subject and its outcome."""
        subject = f" ({self.subject})" if self.subject else ""
        return f"{self.statement}{subject}: {self.outcome}"

    @property
    def text(self) -> str:
        """The evidence and the conditions."""
        return " ".join([self.evidence.strip(), *self.conditions])


def with_shared_conditions(claims: list[Claim]) -> tuple[list[Claim], str]:
    """Return the claims without the conditions that most of them share, and a text that states these once."""
    counts = Counter(sentence for claim in claims for sentence in claim.conditions)
    shared = [sentence for sentence, count in counts.items() if count > max(1, len(claims) / 2)]
    if not shared:
        return claims, ""
    rest = [claim._replace(conditions=[text for text in claim.conditions if text not in shared]) for claim in claims]
    exception = ", unless it says otherwise" * any(counts[sentence] < len(claims) for sentence in shared)
    return rest, f"This holds for the runs of each verdict{exception}: {' '.join(shared)}"


def answers(data: ReportData) -> list[Claim]:
    """Return the claims for which there are runs. Those about a single scale use the largest one that has the runs."""
    scales = [comparable_groups(data, n) for n in data.scales]
    found = scale_claim(data, [plain_groups(groups) for groups in scales])
    neighbors, dispersion, gap = (partial(trend_claim, quantity=quantity) for quantity in TRENDS)
    for answer in (neighbors, dispersion, ada_claims, random_ring_claims, gap, delay_claims):
        claims = next(filter(None, (answer(data, groups) for groups in reversed(scales))), [])
        found += claims if len(claims) > 1 else [claim._replace(subject="") for claim in claims]
    return found


def can_show_trends(data: ReportData) -> bool:
    """Return whether a scale has enough runs of allreduce and of D-PSGD on given graphs to relate accuracy to them."""

    def counts(group: Group) -> bool:
        is_dpsgd = type(group.runs[0].method) is DPSGD and "next_neighbors" not in group.runs[0].records[0]
        return is_dpsgd or is_allreduce(group)

    scales = (connections.distinct(list(filter(counts, comparable_groups(data, n)))) for n in data.scales)
    return any(len(groups) >= MIN_POINTS for groups in scales)


def comparable_groups(data: ReportData, n: int) -> list[Group]:
    """Return the finished groups of a scale that have the workload of the baseline, or else of the first group."""
    groups = [group for group in data.groups_at(n) if not group.unfinished]
    groups.sort(key=lambda group: group.implementation != data.baseline)
    return [group for group in groups if group.workload == groups[0].workload and n > 1]


def plain_groups(groups: list[Group]) -> list[Group]:
    """Return the groups with results that run allreduce or D-PSGD, with only one of those that train identically."""
    plain = (group for group in groups if is_allreduce(group) or algorithm_name(group) == "dpsgd")
    return connections.distinct([group for group in plain if group.has_results])


def is_allreduce(group: Group) -> bool:
    return group.centralized and not group.runs[0].has_four_bits


def algorithm_name(group: Group) -> str | None:
    """Return the name of a group's algorithm, or None for a user's own and for the momentum correction."""
    method = group.runs[0].method
    if method is None or method.corrects_momentum:
        return None
    # A user's subclass inherits the name of its base class.
    return method.name if type(method).__module__.startswith("hvd_gossip.") else None


def circumstances(data: ReportData, groups: list[Group]) -> list[str]:
    """Return the sentences that limit a verdict on these groups."""
    sentences = conditions.describe(data, groups)
    if single := [group for group in groups if len(group.runs) == 1]:
        sentences.append(f"There is only one seed of {names_of(single)}.")
    return sentences


def verdict_of(claimed: Estimate) -> str:
    """Return the verdict on an effect that the claim says is positive."""
    if not claimed.is_clear:
        return INCONCLUSIVE
    return REPRODUCED if claimed.value > 0 else NOT_REPRODUCED


def scale_claim(data: ReportData, scales: list[list[Group]]) -> list[Claim]:
    """Compare the smallest and the largest scale that have graphs."""
    scales = [groups for groups in scales if not all(group.centralized for group in groups)]
    if len(scales) < 2:
        return []
    small = {group.implementation: group for group in scales[0]}
    pairs = [(group, small[group.implementation]) for group in scales[-1] if group.implementation in small]
    graphs = [pair for pair in pairs if not pair[0].centralized]
    if not graphs:
        return []
    last, first = graphs[0]
    run = data.first_run
    noise = final_noise(data.groups_at(first.n) + data.groups_at(last.n))

    def weights(chosen: list[tuple[Group, Group]]) -> dict[Key, float]:
        return {group.key: sign / len(chosen) for pair in chosen for group, sign in zip(pair, (1, -1), strict=True)}

    def change(chosen: list[tuple[Group, Group]]) -> Estimate:
        return noise.estimate(weights(chosen))

    effect = change(graphs)
    subject = f"on average over {len(graphs)} graphs" if len(graphs) > 1 else f"with {quoted(first.implementation)}"
    evidence = (
        f"From {first.n:,} to {last.n:,} replicas, the {run.metric} changes by {effect_text(run, effect)} {subject}"
    )
    baselines = [pair for pair in pairs if pair[0].centralized]
    for pair in baselines:
        evidence += f", and by {effect_text(run, change([pair]))} with {quoted(pair[0].implementation)}"
    rests = [(pair[0], [other for other in graphs if other is not pair]) for pair in graphs]
    doubt = rests_on_one(run, effect, [(group, change(rest)) for group, rest in rests if rest])
    verdict = INCONCLUSIVE if doubt else verdict_of(effect.times(-first.sign))
    caveats = []
    if verdict == REPRODUCED:
        # With its scales exchanged, the baseline's change is subtracted.
        for large, little in baselines[:1]:
            excess = noise.estimate(weights(graphs) | weights([(little, large)])).times(-first.sign)
            if verdict_of(excess) != REPRODUCED:
                is_loss = verdict_of(change([(large, little)]).times(-first.sign)) == REPRODUCED
                caveats.append(f"allreduce {'loses' if is_loss else 'may lose'} as much")
        share = conditions.steps(last.runs[0]) / conditions.steps(first.runs[0])
        if share < FEWER_STEPS:
            caveats.append(f"the larger scale takes only {100 * share:.2g} % of the steps")
    names = {group.implementation for group, _ in pairs}
    shown = [group for groups in scales for group in groups if group.implementation in names]
    draw = partial(scaling.draw_metric, groups=shown)
    limits = circumstances(data, [group for pair in pairs for group in pair])
    claim = Claim(DBENCH, "More replicas give a worse model", verdict, f"{evidence}. {doubt}", limits, effect, draw)
    return [claim._replace(caveat=", and ".join(caveats))]


def rests_on_one(run: Run, effect: Estimate, without: list[tuple[Group, Estimate]]) -> str:
    """Return a sentence if a clear effect is no longer clear without one of the groups, and otherwise nothing."""
    sign = 1 if effect.value > 0 else -1
    if not effect.is_clear or not without:
        return ""
    group, rest = min(without, key=lambda pair: pair[1].times(sign).interval.low)
    if rest.times(sign).interval.low > 0:
        return ""
    return f"The effect rests on {quoted(group.implementation)}; without it, it is {effect_text(run, rest)}. "


TRENDS = {
    connections.NEIGHBORS: (DBENCH, "More neighbors give a better model", 1),
    connections.GINI: (DBENCH, "More dispersion gives a worse model", -1),
    connections.GAP: (SPECTRAL_GAP, "A larger spectral gap gives a better model", 1),
}
"""For each quantity: the paper, its claim, and 1 if more of the quantity should be better."""


def trend_claim(data: ReportData, groups: list[Group], quantity: str) -> list[Claim]:
    """Fit a line to the final metric over the logarithm of a quantity."""
    paper, statement, direction = TRENDS[quantity]
    value, _ = connections.QUANTITIES[quantity]
    # The replicas of an allreduce are equal, which a logarithmic scale cannot show.
    groups = [group for group in plain_groups(groups) if not (group.centralized and quantity == connections.GINI)]
    places = {group.key: round(math.log2(mean), 9) for group in groups if (mean := group.mean(value)) > 0}
    groups = sorted((group for group in groups if group.key in places), key=lambda group: places[group.key])
    if len(groups) < MIN_POINTS or len(set(places.values())) < 2:
        return []
    run = data.first_run
    sign = direction * groups[0].sign
    noise = data.noise(groups[0].n)
    effect = noise.trend(places)
    # This slope counts only the noise of the seeds, so it describes these graphs and no others.
    among_these = noise.estimate(slope_weights(places))
    rests = [(group, {key: x for key, x in places.items() if key != group.key}) for group in groups]
    without = [(group, noise.estimate(slope_weights(rest))) for group, rest in rests if len(set(rest.values())) > 1]
    doubt = rests_on_one(run, among_these, without)
    if among_these.is_clear and len(without) < len(groups):
        doubt = f"The effect rests on the one implementation that differs in the {quantity}. "
    verdict = INCONCLUSIVE if doubt else verdict_of(effect.times(sign))
    if verdict == INCONCLUSIVE and not doubt and verdict_of(among_these.times(sign)) == REPRODUCED:
        verdict = PARTLY
        doubt = "The trend holds among these graphs, but they scatter too much about the line to predict others. "
    pairs = [(less, more) for less, more in combinations(groups, 2) if places[less.key] < places[more.key]]
    orders = [verdict_of(noise.difference(more.key, less.key).times(sign)) for less, more in pairs]
    evidence = (
        f"With {counted(groups[0].n)}, the {run.metric} changes by {effect_text(run, effect)} for each doubling of the "
        f"{quantity}. Of {len(pairs)} pairs of implementations, {orders.count(REPRODUCED)} are clearly in the claimed "
        f"order and {orders.count(NOT_REPRODUCED)} in the opposite one. {doubt}"
    )
    draw = partial(draw_trend, groups=groups, quantity=quantity)
    return [Claim(paper, statement, verdict, evidence, circumstances(data, groups), effect, draw)]


def ada_claims(data: ReportData, groups: list[Group]) -> list[Claim]:
    """Compare each of Ada's schedules with allreduce."""
    adas = [group for group in groups if algorithm_name(group) == "dpsgd" and group.graph_name == ADA]
    baseline = first_allreduce(groups)
    if baseline is None:
        return []
    claims = []
    for ada in adas:
        degrees = ada.runs[0].values("neighbors_per_step")
        detail = f"Its neighbors go from {degrees[0]:.0f} to {degrees[-1]:.0f}, at {traffic(ada, baseline)}."
        claims.append(match_claim(data, ada, baseline, DBENCH, "Ada matches centralized training", detail))
    return claims


def traffic(group: Group, baseline: Group) -> str:
    """Return a group's bytes as a multiple of the baseline's: those between nodes, if there are any in the records."""
    if group.mean(bytes_between_nodes) >= 0 and baseline.mean(bytes_between_nodes) > 0:
        ratio = group.mean(bytes_between_nodes) / baseline.mean(bytes_between_nodes)
        return f"{ratio:.1f} times the bytes between nodes"
    return f"{group.mean(bytes_per_step) / baseline.mean(bytes_per_step):.1f} times the bytes in all"


def delay_claims(data: ReportData, groups: list[Group]) -> list[Claim]:
    """Compare both readings of delay-by-one with allreduce."""
    readings = {"delay_by_one": "Delay-by-one", "delayed": "Delay-by-one with stale gradients"}
    delayed = [group for group in groups if algorithm_name(group) in readings and not group.runs[0].has_graph]
    baseline = first_allreduce(groups)
    if baseline is None:
        return []
    claims = []
    for group in delayed:
        timing = "A simulation does not show whether it hides communication."
        if not group.runs[0].is_modelled:
            timing = f"Its steps take {group.mean(step_seconds) / baseline.mean(step_seconds):.2f} times as long."
        statement = f"{readings[str(algorithm_name(group))]} loses no accuracy"
        claims.append(match_claim(data, group, baseline, SPECTRAL_GAP, statement, timing))
    return claims


def step_seconds(run: Run) -> float:
    return float(run.elapsed[-1]) / conditions.steps(run)


def first_allreduce(groups: list[Group]) -> Group | None:
    return next((group for group in groups if is_allreduce(group) and group.has_results), None)


def describe_difference(comparison: final_scores.Comparison) -> str:
    group, reference, difference, _ = comparison
    run = group.runs[0]
    return (
        f"With {counted(group.n)}, the {run.metric} of {quoted(group.implementation)} differs from that of "
        f"{quoted(reference.implementation)} by {effect_text(run, difference)}"
    )


def match_claim(data: ReportData, group: Group, baseline: Group, paper: str, statement: str, detail: str) -> Claim:
    """Answer the claim that a group loses no more than the margin to the baseline."""
    run = data.first_run
    draw = partial(draw_curves, groups=[baseline, group])
    if not group.has_results:
        evidence = f"With {counted(group.n)}, {quoted(group.implementation)} diverged."
        tuning = [conditions.describe_tuning(data, [baseline, group])]
        return Claim(paper, statement, NOT_REPRODUCED, evidence, tuning, Estimate(math.nan), draw, group.implementation)
    comparison = final_scores.compare(data, group, baseline)
    gain = comparison.gain
    evidence = describe_difference(comparison)
    verdict = INCONCLUSIVE
    if gain.interval.low > -comparison.margin:
        verdict = REPRODUCED
        evidence += f", which rules out a loss of {amount(run, comparison.margin)}"
    elif gain.is_clear and gain.value < -comparison.margin:
        verdict = NOT_REPRODUCED
    elif not math.isnan(gain.half_width):
        evidence += f", so it may lose up to {amount(run, -gain.interval.low)}"
    evidence += f". {detail}"
    limits = circumstances(data, [baseline, group])
    return Claim(paper, statement, verdict, evidence, limits, comparison.difference, draw, group.implementation)


def random_ring_claims(data: ReportData, groups: list[Group]) -> list[Claim]:
    """Compare each random ring with a fixed one that has the same algorithm."""
    rings = [group for group in groups if group.has_results and algorithm_name(group) in ("dpsgd", "adpsgd")]
    fixed = {group.runs[0].config["algorithm"]: group for group in reversed(rings) if group.graph_name == "ring"}
    claims = []
    for group in rings:
        ring = fixed.get(group.runs[0].config["algorithm"])
        if ring is None or group.graph_name != "random_ring":
            continue
        comparison = final_scores.compare(data, group, ring)
        statement = "A random ring beats a fixed one"
        verdict = verdict_of(comparison.gain)
        limits = circumstances(data, [ring, group])
        draw = partial(draw_curves, groups=[ring, group])
        evidence = f"{describe_difference(comparison)}."
        claim = Claim(SPECTRAL_GAP, statement, verdict, evidence, limits, comparison.difference, draw)
        claims.append(claim._replace(subject=group.implementation))
    return claims


def plot(data: ReportData) -> Panel:
    """Plot the evidence for each claim."""
    claims = answers(data)
    if not claims:
        return Panel.empty("claims")
    titles = []
    for claim in claims:
        subject = f"{claim.subject}: " if claim.subject else ""
        titles.append(formulas.wrap(claim.statement, TITLE_WIDTH) + formulas.wrap(subject + claim.outcome, TITLE_WIDTH))
    plots = []
    rows: Rows = []
    for claim, title in zip(claims, titles, strict=True):
        draw = partial(draw_claim, claim=claim, title="\n".join(title))
        plots.append(Plot(f"{claim.statement} {claim.subject}", draw))
        numbers = claim.effect.interval._asdict()
        row = {"claim": claim.statement, "verdict": claim.verdict, **numbers}
        rows.append(row | {"subject": claim.subject, "caveat": claim.caveat})
    figure = arrange(plots, title_lines=max(map(len, titles)))
    caption = (
        "The verdicts compare finished runs with the same model, data and optimizer. Trends use only allreduce and "
        "D-PSGD, and their intervals include the scatter of the graphs about the line. Points are single runs; bars "
        "and bands show the range of the seeds."
    )
    return Panel("claims", "The papers' claims", caption, figure, rows, plots)


def draw_claim(axis: Any, claim: Claim, title: str) -> None:
    claim.draw(axis)
    axis.set_title(title)


def draw_trend(axis: Any, groups: list[Group], quantity: str) -> None:
    value, _ = connections.QUANTITIES[quantity]
    for group in groups:
        connections.draw_points(axis, group, value, "log")
    axis.set_xscale("log")
    label_axis(axis, f"{groups[0].runs[0].metric_title}, n = {groups[0].n:,}", quantity)


def draw_curves(axis: Any, groups: list[Group]) -> None:
    for group in groups:
        draw_band(axis, group, group.curves(Run.metric_values))
    zoom_to_results(axis, groups[0].runs[0].higher_is_better)
    label_axis(axis, f"{groups[0].runs[0].metric_title}, n = {groups[0].n:,}", "epoch")
    whole_ticks(axis)
