"""The dispersion of parameter tensors across replicas against the epoch."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from hvd_gossip.dbench.report.groups import ReportData
from hvd_gossip.dbench.report.panel import Panel, plot_by_scale
from hvd_gossip.dbench.runs import Run
from hvd_gossip.metrics.dispersion import MEASURES

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["mean_dispersion", "plot", "plot_averaging", "recorded_epochs", "tensor_dispersion"]


def recorded_epochs(run: Run) -> np.ndarray:
    """Return the epochs with recorded norms, counted from 1, in ascending order."""
    return np.empty(0, dtype=int) if run.norms is None else np.unique(run.norms.epochs)


def tensor_dispersion(run: Run, measure: str, is_averaged: bool = False) -> np.ndarray:
    """Return the dispersion of each tensor's norm at the end of each recorded epoch, of shape [epochs, tensors].

    Args:
        run: the run.
        measure: a name of `hvd_gossip.metrics.dispersion.MEASURES`.
        is_averaged: whether the norms are those after the last average rather than before it.
    """
    if run.norms is None:
        return np.empty((0, 0))
    ends = np.flatnonzero(np.diff(run.norms.epochs, append=-1))
    values = run.norms.averaged if is_averaged else run.norms.parameters
    return MEASURES[measure](values[ends], 1)


def mean_dispersion(run: Run, measure: str, is_averaged: bool = False) -> np.ndarray:
    """Return the mean of `tensor_dispersion` over all tensors, of shape [epochs]; NaN for epochs without norms."""
    epochs = recorded_epochs(run)
    values = np.full(max(len(run.records), *epochs, 0), np.nan)
    values[epochs - 1] = tensor_dispersion(run, measure, is_averaged).mean(axis=1) if len(epochs) else 0
    return values


def plot(data: ReportData) -> Panel:
    """Plot the four measures of dispersion against the epoch."""
    lines = [(measure.replace("_", " "), partial(mean_dispersion, measure=measure), "log") for measure in MEASURES]
    figure, rows = plot_by_scale(data, lines)
    caption = (
        "Dispersion across replicas of the L2 norms of parameter tensors before they are averaged: the mean over all "
        "tensors at the end of each epoch. Lines are means over seeds, bands reach from the minimum to the maximum. "
        "Values of 0 are not shown."
    )
    return Panel("dispersion", "Dispersion of parameter tensors", caption, figure, rows)


def plot_averaging(data: ReportData) -> Panel:
    """Plot the Gini coefficient against the epoch, before and after the last average of each epoch."""
    lines = [
        (f"gini {when} averaging", partial(mean_dispersion, measure="gini", is_averaged=when == "after"), "log")
        for when in ("before", "after")
    ]
    figure, rows = plot_by_scale(data, lines)
    share_heights(figure)
    caption = (
        "The same Gini coefficients before the last average of each epoch and after it: what is left is the "
        "disagreement that the graph does not remove in one round. For algorithms that average before they update, and "
        "for asynchronous ones, both are the same."
    )
    return Panel("dispersion_after_averaging", "Dispersion before and after averaging", caption, figure, rows)


def share_heights(figure: Figure) -> None:
    """Give the logarithmic vertical axes of all plots with curves the same limits."""
    axes = [axis for axis in figure.axes if axis.lines]
    # A curve of zeros alone leaves its axis without a logarithmic scale.
    limits = [(low, high) for low, high in (axis.get_ylim() for axis in axes) if low > 0]
    for axis in axes if limits else []:
        axis.set_ylim(min(low for low, _ in limits), max(high for _, high in limits))
