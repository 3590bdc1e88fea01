"""The dispersion of parameter tensors across replicas: by epoch, by layer, and as ranks of the implementations.

Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213; that rank 1 is
the least dispersed is our reading.
"""

from __future__ import annotations

from functools import partial, reduce
from typing import Any, NamedTuple

import numpy as np

from hvd_gossip.dbench import ranking
from hvd_gossip.dbench.report.groups import Group, ReportData
from hvd_gossip.dbench.report.panel import Line, Panel, Plot, by_scale, share_range
from hvd_gossip.dbench.runs import Run
from hvd_gossip.metrics.dispersion import MEASURES
from hvd_gossip.metrics.layers import layer_tensors
from hvd_gossip.utils.plotting import blank_figure, whole_ticks
from hvd_gossip.utils.tables import Rows

__all__ = ["mean_dispersion", "plot", "plot_averaging", "plot_depth", "plot_ranks"]

MAX_LABELS = 40
"""The largest number of tensors that are named on the axis."""


def recorded_epochs(run: Run) -> np.ndarray:
    """Return the epochs with recorded norms, counted from 1, in ascending order."""
    return np.empty(0, dtype=int) if run.norms is None else np.unique(run.norms.epochs)


def tensor_dispersion(run: Run, measure: str, is_averaged: bool = False) -> np.ndarray:
    """Return the dispersion of each tensor's norm at the end of each recorded epoch, of shape [epochs, tensors].

    The norms are those before the last average of the epoch, or with `is_averaged` after it.
    """
    assert run.norms is not None
    ends = np.flatnonzero(np.diff(run.norms.epochs, append=-1))
    values = run.norms.averaged if is_averaged else run.norms.parameters
    return MEASURES[measure](values[ends], 1)


def mean_dispersion(run: Run, measure: str, is_averaged: bool = False) -> np.ndarray:
    """Return the mean of `tensor_dispersion` over all tensors, of shape [epochs]; NaN for epochs without norms."""
    if run.norms is None:
        # The records have this mean too, so that runs can be shared without their large files.
        name = "dispersion_after_averaging" if is_averaged else "dispersion"
        return np.array([(record.get(name) or {}).get(measure) for record in run.records], dtype=float)
    epochs = recorded_epochs(run)
    values = np.full(max(len(run.records), *epochs, 0), np.nan)
    values[epochs - 1] = tensor_dispersion(run, measure, is_averaged).mean(axis=1) if len(epochs) else 0
    return values


def plot(data: ReportData) -> Panel:
    """Plot the four measures of dispersion against the epoch."""
    lines = [Line(measure.replace("_", " "), partial(mean_dispersion, measure=measure), "log") for measure in MEASURES]
    caption = (
        "Dispersion across replicas of the L2 norms of parameter tensors before they are averaged: the mean over all "
        "tensors at the end of each epoch. Lines show the mean over seeds, and bands show the minimum and maximum. "
        "Values of 0 are not shown."
    )
    return by_scale("dispersion", "Dispersion of parameter tensors", caption, data, lines)


def plot_averaging(data: ReportData) -> Panel:
    """Plot the Gini coefficient against the epoch, before and after the last average of each epoch."""
    lines = [
        Line(f"gini {when} averaging", partial(mean_dispersion, measure="gini", is_averaged=when == "after"), "log")
        for when in ("before", "after")
    ]
    caption = (
        "Gini coefficients before and after the last average of each epoch. The remainder is the "
        "disagreement that the graph does not remove in one round. For algorithms that average before they update, and "
        "for asynchronous algorithms, the two values are equal."
    )
    panel = by_scale("dispersion_after_averaging", "Dispersion before and after averaging", caption, data, lines)
    if panel.figure:
        share_range(panel.figure.axes)
    return panel


def layer_dispersion(run: Run) -> np.ndarray:
    """Return the Gini coefficient of each layer, the mean over its tensors and all epochs, of shape [layers]."""
    if run.norms is None:
        recorded = [record["gini_by_layer"] for record in run.records if record.get("gini_by_layer")]
        return np.array(recorded, dtype=float).mean(axis=0) if recorded else np.empty(0)
    coefficients = tensor_dispersion(run, "gini")
    return np.array([coefficients[:, tensors].mean() for tensors in layer_tensors(run.norms.names).values()])


def plot_depth(data: ReportData) -> Panel:
    """Plot the Gini coefficient against the index of the layer."""
    lines = [Line("gini before averaging", layer_dispersion, "log")]
    norms = next((run.norms for run in data.runs if run.norms is not None), None)
    layers = list(layer_tensors(norms.names)) if norms else []
    caption = (
        "Gini coefficient of the norms of each layer's tensors across replicas, the mean over its tensors and all "
        "epochs. Layers are in the order of the model, from the inputs to the outputs."
    )
    return by_scale("dispersion_by_layer", "Dispersion against depth", caption, data, lines, layers)


class TensorRanks(NamedTuple):
    """The ranks of the implementations at one scale.

    Attributes:
        groups: the implementations.
        epochs: the epochs that all runs have recorded, counted from 1.
        tensors: names of the parameter tensors.
        ranks: of shape [implementations, epochs, tensors], 1 for the least dispersed.
    """

    groups: list[Group]
    epochs: np.ndarray
    tensors: list[str]
    ranks: np.ndarray


def tensor_ranks(data: ReportData, n: int) -> TensorRanks | None:
    """Rank the implementations of a scale by their mean Gini coefficient, if several have norms of the same epochs."""
    groups = [group for group in data.groups_at(n) if all(run.norms is not None for run in group.runs)]
    if len(groups) < 2:
        return None
    epochs = reduce(np.intersect1d, [recorded_epochs(run) for group in groups for run in group.runs])
    if not len(epochs):
        return None

    def dispersion(run: Run) -> np.ndarray:
        return tensor_dispersion(run, "gini")[np.isin(recorded_epochs(run), epochs)]

    means = np.stack([np.mean([dispersion(run) for run in group.runs], axis=0) for group in groups])
    assert groups[0].runs[0].norms is not None
    return TensorRanks(groups, epochs, list(groups[0].runs[0].norms.names), ranking.ranks(means))


def plot_ranks(data: ReportData) -> Panel:
    """Draw two heat maps for each scale: ranks by tensor on the left, and by epoch on the right."""
    scales = [scale for n in data.scales if (scale := tensor_ranks(data, n))]
    rows = [row for scale in scales for row in rank_rows(scale)]
    # Implementations whose replicas are all equal share one rank.
    scales = [scale for scale in scales if len(np.unique(scale.ranks)) > 1]
    if not scales:
        return Panel.empty("tensor_ranks", rows)
    tallest = max(len(data.groups_at(scale.groups[0].n)) for scale in scales)
    figure = blank_figure(12.5, (0.36 * tallest + 1.0) * len(scales) + 1.6)
    axes = figure.subplots(len(scales), 2, squeeze=False, width_ratios=(3, 2))
    plots = []
    for (left, right), scale in zip(axes, scales, strict=True):
        draw_heat_map(left, scale, "tensors", tallest)
        image = draw_heat_map(right, scale, "epochs", tallest)
        right.set_yticks([])
        if scale is not scales[-1]:
            left.set_xticks([])
        for noun in ("tensors", "epochs"):
            draw = partial(draw_with_colors, scale=scale, noun=noun)
            plots.append(Plot(f"{noun} n{scale.groups[0].n}", draw, has_names=True))
    figure.colorbar(image, ax=axes, label="rank by Gini coefficient", shrink=0.8)
    caption = (
        "Rank 1 is the least dispersed. Left: mean over epochs for each tensor. Right: mean over tensors "
        "for each epoch. Kendall's W, from 0 to 1, measures how well the tensors or the epochs agree on the ranks."
    )
    tensors = len(scales[-1].tensors)
    caption += "" if tensors <= MAX_LABELS else f" Only some of the {tensors} tensors are labeled."
    return Panel("tensor_ranks", "Ranks of implementations by dispersion", caption, figure, rows, plots)


def rank_rows(scale: TensorRanks) -> Rows:
    """Return a row for each implementation, epoch and tensor."""
    return [
        {"n": group.n, "implementation": group.implementation, "epoch": epoch, "tensor": name, "rank": float(rank)}
        for group, of_group in zip(scale.groups, scale.ranks, strict=True)
        for epoch, of_epoch in zip(scale.epochs.tolist(), of_group, strict=True)
        for name, rank in zip(scale.tensors, of_epoch, strict=True)
    ]


def draw_heat_map(axis: Any, scale: TensorRanks, noun: str, tallest: int) -> Any:
    """Draw the ranks by "tensors" or by "epochs", with colors for the ranks up to `tallest`, and return the image."""
    look = {"aspect": "auto", "cmap": "cividis", "vmin": 1, "vmax": max(2, tallest), "interpolation": "nearest"}
    ranks = scale.ranks.mean(axis=1 if noun == "tensors" else 2)
    if noun == "tensors":
        image = axis.imshow(ranks, **look)
        named = range(0, len(scale.tensors), -(-len(scale.tensors) // MAX_LABELS))
        axis.set_xticks(list(named), [scale.tensors[index] for index in named], rotation=90, fontsize=8)
    else:
        first, last = scale.epochs[0], scale.epochs[-1]
        # Epochs without records are blank.
        columns = np.full((len(scale.groups), last - first + 1), np.nan)
        columns[:, scale.epochs - first] = ranks
        image = axis.imshow(columns, **look, extent=(first - 0.5, last + 0.5, len(scale.groups) - 0.5, -0.5))
        axis.set_xlabel("epoch")
        whole_ticks(axis)
    w = ranking.concordance(ranks).w
    agreement = f": Kendall's W of {noun} {w:.2f}" if np.isfinite(w) else ""
    axis.set_title(f"n = {scale.groups[0].n:,}{agreement}")
    axis.set_yticks(range(len(scale.groups)), [group.implementation for group in scale.groups])
    return image


def draw_with_colors(axis: Any, scale: TensorRanks, noun: str) -> None:
    """Draw a heat map with a color bar of its own."""
    image = draw_heat_map(axis, scale, noun, len(scale.groups))
    axis.figure.colorbar(image, ax=axis, label="rank", ticks=[1, len(scale.groups)])
