"""Store the records of the study of batch sizes, draw its picture, and print its table for the manual.

Run it in the repository's root. It first copies the finished runs of runs/batch_* and runs/resnet20, if there are any.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

from hvd_gossip.dbench import runs
from hvd_gossip.dbench.compare import bytes_per_step
from hvd_gossip.dbench.report import conditions, final_scores, groups
from hvd_gossip.dbench.report.groups import ReportData
from hvd_gossip.dbench.runs import Run
from hvd_gossip.utils import plotting

RESULTS = Path(__file__).parent
PICTURE = Path(__file__).parents[3] / "docs/studies/batches.png"
NAMES = {
    "Ada_dense": "Ada, dense start",
    "Ada": "Ada, paper's density",
    "one_peer": "one peer per round",
    "random_ring": "random ring",
    "ring": "ring",
    "delay_by_one": "delay-by-one",
    "Ada_corrected": "Ada, corrected momentum",
    "random_ring_corrected": "random ring, corrected momentum",
    "gossip_Ada_dense": "gossip on Ada's dense start",
}
"""The name in the manual of each implementation but the baseline."""
NEEDED = (
    "epoch",
    "step",
    "train_loss",
    "consensus_distance",
    "bytes_per_step",
    "seconds",
    "accuracy",
    "loss",
    "diverged",
)
"""The entries of a record that are kept of a run that tunes the learning rate."""
REPORTED = ("lr", "neighbors_per_step", "dispersion", "dispersion_after_averaging", "gini_by_layer")
OF_GOSSIP = ("gain",)


def store(source: Path) -> None:
    """Copy the finished runs of an experiment, without norms of single tensors, losses of replicas and host times."""
    target = RESULTS / source.name
    target.mkdir(exist_ok=True)
    shutil.copy(source / "experiment.yaml", target)
    for folder in filter(runs.is_finished, runs.find(source)):
        run = runs.read(folder)
        kept = NEEDED if run.is_validated else (*NEEDED, *REPORTED, *OF_GOSSIP)
        copy = target / folder.name
        copy.mkdir(exist_ok=True)
        shutil.copy(folder / "config.yaml", copy)
        shutil.copy(folder / "about.json", copy)
        records = ({name: rounded(value) for name, value in record.items() if name in kept} for record in run.records)
        (copy / "metrics.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))


def rounded(value: Any) -> Any:
    """Return an entry of a record with five significant digits."""
    if isinstance(value, dict):
        return {name: rounded(entry) for name, entry in value.items()}
    if isinstance(value, list):
        return list(map(rounded, value))
    return float(f"{value:.5g}") if isinstance(value, float) else value


def load() -> dict[int, ReportData]:
    """Return the stored results by batch size, in ascending order."""
    reports = [groups.load([folder]) for folder in RESULTS.glob("batch_*") if folder.is_dir()]
    by_size = {conditions.batch_size(data.first_run) or 0: data for data in reports}
    return dict(sorted(by_size.items()))


def comparisons_of(reports: dict[int, ReportData], name: str) -> dict[int, final_scores.Comparison]:
    """Return an implementation beside allreduce, for each batch size that it has run with."""
    return {
        size: comparison
        for size, data in reports.items()
        for comparison in final_scores.comparisons(data, data.scales[0])
        if comparison.group.implementation == name
    }


def traffic(comparisons: dict[int, final_scores.Comparison]) -> float:
    """Return the bytes as a multiple of allreduce's, which hardly depends on the batch size."""
    ratios = [found.group.mean(bytes_per_step) / found.reference.mean(bytes_per_step) for found in comparisons.values()]
    return sum(ratios) / len(ratios)


def draw(reports: dict[int, ReportData]) -> None:
    """Plot each method's gap to allreduce against the batch size, beside bars of its bytes that serve as the legend."""
    figure = plotting.new_figure(PICTURE, 11, 4.3)
    gaps, bars = figure.subplots(1, 2, width_ratios=(5, 2))
    for place, name in enumerate(NAMES):
        comparisons = comparisons_of(reports, name)
        # Black is left for allreduce.
        number = place + (place >= plotting.COLORS.index("#000000"))
        color = plotting.style(number)["color"]
        # A small shift keeps the intervals apart.
        x = [size * 1.035 ** (place - 3) for size in comparisons]
        values, lows, highs = zip(*(found.difference.interval for found in comparisons.values()), strict=True)
        plotting.draw_curve(gaps, number, name, x, values, markersize=7, linestyle="-", fillstyle="full")
        gaps.vlines(x, lows, highs, color=color, linewidth=1.2)
        bars.bar_label(bars.barh(place, traffic(comparisons), color=color, height=0.6), fmt="%.2f", padding=3)
        plotting.draw_curve(bars, number, name, [-0.12], [place], markersize=7, fillstyle="full")
    gaps.axhline(0, color="black", linewidth=1.2, zorder=1)
    gaps.annotate("allreduce", (0.25, 0), xycoords=("axes fraction", "data"), xytext=(0, 4), textcoords="offset points")
    gaps.set_xscale("log")
    plotting.label_axis(gaps, "test accuracy minus allreduce's (points)", "batch size per replica")
    gaps.set_xticks(list(reports), list(map(str, reports)))
    gaps.set_xticks([], minor=True)
    gaps.set_title("CIFAR-10 on 96 replicas, about 520 steps, tuned; 95% intervals", fontsize=11)
    bars.set_yticks(range(len(NAMES)), list(NAMES.values()))
    bars.set(xlabel="bytes sent, relative to allreduce", xlim=(-0.24, 1.6), ylim=(len(NAMES) - 0.4, -0.6))
    bars.tick_params(axis="y", length=0)
    bars.spines[["top", "right", "left"]].set_visible(False)
    plotting.save(figure, PICTURE)


def table(reports: dict[int, ReportData]) -> list[list[str]]:
    """Return the cells of the manual's table: accuracies with the peak learning rates, and bytes."""

    def rate(group: groups.Group) -> str:
        return f"({groups.peak_learning_rate(group.runs[0]):.2g})"

    baselines = [data.groups[0] for data in reports.values()]
    rows = [
        ["batch size", *map(str, reports), "bytes"],
        ["allreduce", *(f"{group.mean(Run.final_metric):.1f}% {rate(group)}" for group in baselines), "1"],
    ]
    for name, title in NAMES.items():
        comparisons = comparisons_of(reports, name)
        cells = {
            size: f"{found.difference.value:+.1f} ± {found.difference.half_width:.1f} {rate(found.group)}"
            for size, found in comparisons.items()
        }
        rows.append(
            [title, *(cells.get(size, "").replace("-", "−") for size in reports), f"{traffic(comparisons):.2f}"]
        )
    return rows


def main() -> None:
    """Store new runs, draw the picture, and print the table in reStructuredText."""
    for source in (*Path("runs").glob("batch_*"), *Path("runs").glob("resnet20")):
        store(source)
    reports = load()
    draw(reports)
    head, *body = rows = table(reports)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rule = ["=" * width for width in widths]
    for row in (rule, head, rule, *body, rule):
        print("  ".join(map(str.ljust, row, widths)).rstrip())


if __name__ == "__main__":
    main()
