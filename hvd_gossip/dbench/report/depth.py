"""The dispersion of parameter tensors against the depth of their layer."""

from __future__ import annotations

import numpy as np

from hvd_gossip.dbench.report.dispersion import tensor_dispersion
from hvd_gossip.dbench.report.groups import ReportData
from hvd_gossip.dbench.report.panel import Panel, plot_by_scale
from hvd_gossip.dbench.runs import Run
from hvd_gossip.metrics.layers import layer_tensors

__all__ = ["layer_dispersion", "plot"]

MAX_NAMED_LAYERS = 30
"""The largest number of layers that are named on the axis; others are numbered."""


def layer_dispersion(run: Run, is_averaged: bool = False) -> np.ndarray:
    """Return the Gini coefficient of each layer, the mean over its tensors and all epochs, of shape [layers].

    Args:
        run: the run; without norms there are no layers.
        is_averaged: as in `tensor_dispersion`.
    """
    if run.norms is None:
        return np.empty(0)
    coefficients = tensor_dispersion(run, "gini", is_averaged)
    return np.array([coefficients[:, tensors].mean() for tensors in layer_tensors(run.norms.names).values()])


def plot(data: ReportData) -> Panel:
    """Plot the Gini coefficient against the index of the layer."""
    lines = [("gini before averaging", layer_dispersion, "log")]
    figure, rows = plot_by_scale(data, lines, x="layer")
    norms = next((run.norms for run in data.runs if run.norms is not None), None)
    layers = list(layer_tensors(norms.names)) if norms else []
    if 0 < len(layers) <= MAX_NAMED_LAYERS:
        for axis in figure.axes:
            axis.set_xticks(range(1, len(layers) + 1), layers, rotation=90, fontsize=8)
    caption = (
        "Gini coefficient of the norms of each layer's tensors across replicas, the mean over its tensors and all "
        "epochs. Layers are in the order of the model, from the inputs to the outputs."
    )
    return Panel("dispersion_by_layer", "Dispersion against depth", caption, figure, rows)
