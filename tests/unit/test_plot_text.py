"""Plots show names as they are, and tell their curves apart."""

from __future__ import annotations

from pathlib import Path

import pytest

from hvd_gossip.utils.plotting import add_legend, blank_figure, draw_curve, label_axis, labeled, new_figure, save


def test_names_are_no_formulas_and_all_are_in_the_legend(tmp_path: Path) -> None:
    names = ["cost$a_{$", "_ring", "größe", "caf\udce9", "\U0010fffd"]
    shown = [*names[:3], r"caf\udce9", r"\U0010fffd"]
    figure = new_figure(tmp_path / "a.png", 8, 4)
    curves, bars = figure.subplots(1, 2)
    for name in names:
        curves.plot([1, 1000], label=name)
    curves.axhline(1)
    curves.fill_between([0, 1], 1, 2)
    curves.set(title=names[0], xlabel=names[0], yscale="log")
    bars.barh(names, 1)
    bars.set_xticks([0], names[:1])
    figure.suptitle(names[0])
    add_legend(figure, labeled(curves))
    save(figure, tmp_path / "a.png")
    for texts in (figure.legends[0].get_texts(), bars.get_yticklabels()):
        assert [text.get_text() for text in texts] == shown
    assert all(text.get_parse_math() for text in curves.get_yticklabels()), "powers of ten are formulas"


def test_fourteen_curves_differ_in_their_points_alone():
    axis = blank_figure(4, 3).subplots()
    for index in range(14):
        draw_curve(axis, index, str(index), [0], [index], linestyle="none")
    assert len({(line.get_color(), line.get_marker(), line.get_fillstyle()) for line in axis.lines}) == 14


@pytest.mark.parametrize(
    ("values", "expected"),
    [((0.43, 2.1), ["0.4", "0.5", "0.7", "1", "1.5", "2"]), ((0.3, 9), ["0.5", "1", "2", "5", "10"])],
)
def test_a_short_logarithmic_axis_has_plain_numbers(values, expected):
    axis = blank_figure(4, 3).subplots()
    axis.loglog(values, values)
    label_axis(axis, "loss", "bytes")
    for direction in (axis.xaxis, axis.yaxis):
        low, high = direction.get_view_interval()
        labels = [text.get_text() for text in direction.get_majorticklabels()]
        assert [label for label in labels if low <= float(label) <= high] == expected
