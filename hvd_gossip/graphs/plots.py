"""Plots of graphs: the replicas on a circle beside W, consensus over rounds and bytes, and ranked recommendations."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from hvd_gossip.graphs.analysis.consensus import simulate_consensus
from hvd_gossip.graphs.analysis.recommend import OVERLAP, Choice
from hvd_gossip.graphs.analysis.summary import Description
from hvd_gossip.graphs.schedules import Schedule
from hvd_gossip.graphs.topologies.base import Topology
from hvd_gossip.utils.plotting import COLORS, add_legend, counted, labeled, new_figure, save, style

__all__ = ["draw_topology", "plot_consensus", "plot_recommendation"]

MAX_CIRCLE_REPLICAS = 400
"""Larger graphs are not drawn on a circle, and their matrix is reduced to so many cells on each side."""
MAX_ARROWS = 600
"""Directed graphs with more edges are drawn without arrow heads."""
MAX_NUMBERED_REPLICAS = 48
"""Replicas of larger graphs are drawn without their numbers."""
MAX_PLOTTED_ROUNDS = 2_000


def draw_topology(topology: Topology, path: str | Path) -> Path:
    """Save a PNG image that shows a graph in a circular layout next to its mixing matrix W.

    Args:
        topology: the graph. With more than 400 replicas, only the matrix is drawn.
        path: the path of the PNG file. Missing directories are created.

    Returns:
        The path of the file.

    Raises:
        ValueError: the name does not end in .png, the file cannot be written, or W has too many weights.
    """
    path = Path(path)
    has_circle = topology.n <= MAX_CIRCLE_REPLICAS
    matrix = topology.full_matrix()
    figure = new_figure(path, 12.5 if has_circle else 7, 6.2)
    axes = figure.subplots(1, 2 if has_circle else 1, squeeze=False)[0]
    if has_circle:
        _draw_circle(axes[0], topology)
    _draw_matrix(figure, axes[-1], topology)
    in_degrees = topology.degrees()[0]
    low, high = in_degrees.min(), in_degrees.max()
    has_both_directions = topology.symmetric or not ((matrix != 0) != (matrix.T != 0)).nnz
    kind = "symmetric" if topology.symmetric else "W not symmetric" if has_both_directions else "directed"
    degree = f"{high}" if low == high else f"{low} to {high}"
    figure.suptitle(f"{topology.name}: {counted(topology.n)}, degree {degree}, {kind}", fontweight="bold")
    return save(figure, path)


def _draw_circle(axis: Any, topology: Topology) -> None:
    """Draw the replicas clockwise from the top; the edges of a directed graph are arrows unless there are many."""
    from matplotlib.collections import LineCollection
    from matplotlib.colors import to_rgb

    angle = np.pi / 2 - 2 * np.pi * np.arange(topology.n) / topology.n
    points = np.stack([np.cos(angle), np.sin(angle)], axis=1)
    matrix = topology.matrix().tocoo()
    is_edge = matrix.row != matrix.col
    destinations, sources, weights = matrix.row[is_edge], matrix.col[is_edge], matrix.data[is_edge]
    strength = weights / weights.max(initial=1e-300)
    # The more edges there are, the thinner and more transparent they must be to stay distinguishable.
    opacity = np.clip(np.sqrt(150 / max(1, len(weights))), 0.15, 1.0)
    colors = np.zeros((len(weights), 4))
    colors[:, :3] = to_rgb(COLORS[0])
    colors[:, 3] = np.clip(0.85 * opacity * (0.3 + 0.7 * strength), 0.05, 1.0)
    if topology.symmetric or len(weights) > MAX_ARROWS:
        segments: Any = np.stack([points[sources], points[destinations]], axis=1)
        axis.add_collection(LineCollection(segments, colors=colors, linewidths=0.3 + 1.7 * opacity * strength))
    else:
        _draw_arrows(axis, points[sources], points[destinations], colors)
    is_numbered = topology.n <= MAX_NUMBERED_REPLICAS
    size, rim = (160 - 2 * topology.n, 0.5) if is_numbered else (10, 0)
    axis.scatter(*points.T, s=size, color=COLORS[4], zorder=3, edgecolors="white", linewidths=rim)
    for rank in range(topology.n if is_numbered else 0):
        axis.text(*(1.1 * points[rank]), str(rank), ha="center", va="center", fontsize=9 if topology.n <= 24 else 7)
    axis.set(xlim=(-1.2, 1.2), ylim=(-1.2, 1.2), aspect="equal", title="communication graph")
    axis.axis("off")


def _draw_arrows(axis: Any, start: np.ndarray, end: np.ndarray, colors: np.ndarray) -> None:
    """Draw arrows that end a little before the receiving replica, so that it does not hide their heads."""
    direction = end - start
    direction *= 1 - 0.06 / np.linalg.norm(direction, axis=1, keepdims=True)
    heads = {"headwidth": 5, "headlength": 7, "headaxislength": 6}
    scale = {"angles": "xy", "scale_units": "xy", "scale": 1, "width": 0.0028}
    axis.quiver(*start.T, *direction.T, color=colors, zorder=2, **scale, **heads)


def _draw_matrix(figure: Any, axis: Any, topology: Topology) -> None:
    """Draw W with a color bar; a cell of a reduced matrix has the largest of its weights, so that none disappears."""
    step = -(-topology.n // MAX_CIRCLE_REPLICAS)
    matrix = topology.matrix().tocoo()
    side = -(-topology.n // step)
    cells = np.zeros((side, side))
    np.maximum.at(cells, (matrix.row // step, matrix.col // step), matrix.data)
    extent = (-0.5, topology.n - 0.5, topology.n - 0.5, -0.5)
    nonzero = np.ma.masked_equal(cells, 0)
    image = axis.imshow(nonzero, cmap="viridis_r", vmin=0, extent=extent, interpolation="nearest")
    figure.colorbar(image, ax=axis, shrink=0.85, label="weight" if step == 1 else f"largest weight of {step} x {step}")
    axis.set(title="mixing matrix W", xlabel="sending replica j", ylabel="receiving replica i")
    axis.xaxis.get_major_locator().set_params(integer=True)
    axis.yaxis.get_major_locator().set_params(integer=True)


def plot_consensus(schedules: Sequence[Schedule], descriptions: Sequence[Description], epoch: int, path: Path) -> Path:
    """Plot the disagreement of the replicas against rounds and against bytes, and return the path of the file.

    Raises:
        ValueError: there is only one replica, or the file cannot be written.
    """
    n, epsilon = descriptions[0].n, descriptions[0].epsilon
    if n == 1:
        raise ValueError("there is nothing to plot: a single replica needs no consensus")
    curves = {}
    for graph, description in zip(schedules, descriptions, strict=True):
        errors = simulate_consensus(graph, epsilon, MAX_PLOTTED_ROUNDS, epoch=epoch)
        curves[description.graph] = (errors, description.bytes_per_step)
    figure = new_figure(path, 13, 5.4)
    axes = figure.subplots(1, 2, sharey=True)
    for index, (name, (errors, round_bytes)) in enumerate(curves.items()):
        visible = np.maximum(errors, epsilon / 10)
        rounds = np.arange(len(errors))
        look = {"linewidth": 1.8, "marker": "o" if len(errors) <= 40 else None, "markersize": 3.5, **style(index)}
        axes[0].plot(rounds, visible, label=name, **look)
        axes[1].plot(rounds * round_bytes / 1e6, visible, **look)
    last_rounds = [len(errors) - 1 for errors, _ in curves.values()]
    megabytes = [(len(errors) - 1) * round_bytes / 1e6 for errors, round_bytes in curves.values()]
    for axis, label, ends in ((axes[0], "rounds", last_rounds), (axes[1], "MB sent by a rank", megabytes)):
        shortest = min(filter(None, ends), default=1.0)
        if max(ends) > 20 * shortest:
            axis.set_xscale("symlog", linthresh=shortest)
        axis.axhline(epsilon, color="0.5", linewidth=1, linestyle=":")
        axis.set(yscale="log", xlabel=label, xlim=(0, max([*ends, 1e-9]) * 1.02))
        axis.grid(alpha=0.3)
    axes[0].set(ylabel="disagreement of the replicas,\nrelative to the start", ylim=(epsilon / 14, 1.5))
    add_legend(figure, labeled(*axes), loc="outside lower center", ncols=min(4, len(curves)), frameon=False)
    figure.suptitle(f"consensus of {counted(n)}", fontweight="bold")
    return save(figure, path)


def plot_recommendation(choices: Sequence[Choice], n: int, epsilon: float, path: Path) -> Path:
    """Plot the duration of a step and the steps to consensus as a bar chart, and return the path of the file.

    Raises:
        ValueError: no graph has a finite time, or the file cannot be written.
    """
    points = {
        f"{choice.graph} {choice.options.replace(OVERLAP, '--overlap true')}".strip(): (choice.seconds, choice.steps)
        for choice in choices
        if 0 < choice.steps < np.inf
    }
    if not points:
        raise ValueError(f"there is nothing to plot: no graph of {counted(n)} has a finite time to consensus")
    figure = new_figure(path, 10, 1.6 + 0.32 * len(points))
    axes = figure.subplots(1, 2, sharey=True)
    names = list(points)
    seconds, steps = np.array(list(points.values())).T
    panels = {"ms for a step": 1e3 * seconds, "steps to consensus": steps}
    for axis, (title, values), color in zip(axes, panels.items(), COLORS, strict=False):
        axis.barh(names, values, color=color, height=0.7)
        axis.set(title=title, xscale="log", xlim=(values.min() / 2, values.max() * 30))
        for position, value in enumerate(values):
            text = f"{value:,.0f}" if 100 <= value < 1e7 else f"{value:.3g}"
            axis.text(value * 1.1, position, text, va="center", fontsize=8)
        axis.grid(alpha=0.3, axis="x")
    axes[0].set_ylim(len(names) - 0.4, -0.6)
    figure.suptitle(f"{counted(n)}; steps until {epsilon:g} of their disagreement remains", fontweight="bold")
    return save(figure, path)
