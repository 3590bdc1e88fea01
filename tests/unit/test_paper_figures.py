"""The plots and tables of a report can go into a paper as they are."""

import csv
import itertools
import math
import re
import shutil
import subprocess

import pytest
from matplotlib import rc_context
from matplotlib.mathtext import MathTextParser
from matplotlib.text import Text
from run_folders import change_records, write_experiment, write_run

from hvd_gossip.dbench import runs
from hvd_gossip.dbench.report import curves, final_scores, groups, page, single_plots, times
from hvd_gossip.dbench.report.table_files import latex_table, latex_text
from hvd_gossip.utils import formulas
from hvd_gossip.utils.plotting import blank_figure, keep_text, label_axis, zoom_to_results

FORMULAS = [r"\tau", "^2", r"\eta_0 = 10^{-3}", r"\hat{x}_i^2", r"\frac{1}{\sqrt{n}}", r"k \leq 5\%", r"\mathrm{top}_k"]
NO_FORMULAS = [
    r"$\input{a}$", r"$\def\a{b}$", r"$\taux$", "$^^5cend$", "$a^b^c$", "$a_{$", "$a}$", "$a%$", "$a&b$", "$$a$$", "$a",
    "$5 or $6", "$1-$2", r"$\tau$ $\end$", "$a\nb$", "${{{a}}}$", r"$\sqrt[3]{a}$", "$a#1$", r"$\\$",
]  # fmt: skip


def write_methods(folder, labels, values=(0.7, 0.9), **options):
    """Write one run for each label, and return their folders."""
    write_experiment(folder, implementations={f"m{index}": {"label": label} for index, label in enumerate(labels)})
    return [write_run(folder / f"m{index}-n4-s1", values, seed=1, **options) for index in range(len(labels))]


def is_drawn_as_math(text):
    figure = blank_figure(1, 1)
    drawn = figure.text(0, 0, text)
    keep_text(figure)
    return drawn.get_parse_math()


@pytest.mark.parametrize("formula", FORMULAS)
def test_a_simple_formula_is_set_in_figures_and_tables(formula):
    label = f"a long name & ${formula}$ of ours"
    assert is_drawn_as_math(label)
    assert latex_text(label) == rf"a long name \& ${formula}$ of ours"
    assert f"${formula}$" in latex_table([{"name": label}], "")


@pytest.mark.parametrize("text", NO_FORMULAS)
def test_anything_else_stays_text(text):
    assert not is_drawn_as_math(text)
    assert not re.search(r"(?<!\\)\$|\\(input|def|end|sqrt)", latex_text(text))


def accepted_formulas():
    pieces = ["a", "-", "^", "_", "{b}", r"\hat", r"\frac", r"\log", " ", "|"]
    candidates = ["".join(parts) for length in (1, 2, 3) for parts in itertools.product(pieces, repeat=length)]
    commands = [rf"x^\{name} \{name}_1" for name in f"{formulas.GREEK} {formulas.OTHERS}".split()]
    signs = [f"x_{sign}{sign}^2" for sign in map(chr, range(32, 127))]
    return [f"${text}$" for text in candidates + commands + signs + FORMULAS if len(formulas.split(f"${text}$")) == 3]


@pytest.mark.exhaustive
@pytest.mark.slow
def test_matplotlib_draws_every_accepted_formula():
    parser = MathTextParser("path")
    assert all(parser.parse(text).width > 0 for text in accepted_formulas())


@pytest.mark.skipif(not shutil.which("pdflatex"), reason="pdflatex is not installed")
def test_latex_sets_every_accepted_formula(tmp_path):
    body = "\n\n".join(map(latex_text, accepted_formulas() + NO_FORMULAS))
    (tmp_path / "a.tex").write_text(rf"\documentclass{{article}}\begin{{document}}{body}\end{{document}}")
    job = subprocess.run(["pdflatex", "-halt-on-error", "a"], cwd=tmp_path, capture_output=True, check=False)
    assert job.returncode == 0, job.stdout


@pytest.mark.slow
def test_each_plot_fits_a_column_with_text_of_eight_points(tmp_path):
    write_methods(tmp_path / "runs", [r"Clipped, $\tau = 0.1$", "W" * 80, "a name of many words " * 3])
    plots = [plot for panel in page.draw_panels(groups.load([tmp_path / "runs"])) for plot in panel.plots]
    # One of each kind.
    for plot in {getattr(plot.draw, "func", None): plot for plot in plots}.values():
        with rc_context(single_plots.STYLE):
            figure = single_plots.draw(plot)
            figure.draw_without_rendering()
            box = figure.get_tightbbox()
        assert min(text.get_fontsize() for text in figure.findobj(Text) if text.get_text()) >= 8, plot.name
        assert 0 <= box.x0 < box.x1 <= single_plots.WIDTH and 0 <= box.y0 < box.y1 <= figure.get_figheight(), plot.name
        assert figure.axes[0].get_position().width > 0.3, plot.name


@pytest.mark.slow
def test_a_methods_own_quantities_are_shown_under_any_name(tmp_path):
    _, own = write_methods(tmp_path / "runs", ["ring", "mine"])
    names = ["=clipped <b>", r"../$\input{a}$", "../input a"]
    change_records(own, **{f"method/{name}": (None, 0.25) for name in names})
    data = groups.load([tmp_path / "runs"])
    panel = curves.plot_own_quantities(data)
    assert [axis.get_ylabel() for axis in panel.figure.axes] == names
    assert [list(line.get_ydata()) for line in panel.figure.axes[0].lines] == [[], [0.25]]
    (tmp_path / "panels").mkdir()
    (tmp_path / "panels" / "method_quantities-earlier.pdf").touch()
    single_plots.write(panel, tmp_path, "pdf")
    files = sorted((tmp_path / "panels").iterdir())
    assert [path.stem.partition("-")[2] for path in files] == ["clipped_b_n4", "input_a_n4-3", "input_a_n4"]
    assert b"/MediaBox [ 0 0 226.8 " in files[0].read_bytes()


@pytest.mark.usefixtures("blank_plots")
def test_the_page_has_the_quantities_and_keeps_formulas_as_text(tmp_path):
    (own,) = write_methods(tmp_path / "runs", [r"$\tau$"])
    change_records(own, **{"method/=clipped": (0.5, 0.25)})
    (tmp_path / "pace.png").touch()
    text = page.write(groups.load([own]), tmp_path).read_text()
    assert "Quantities of the methods" in text and r"<td>$\tau$</td>" in text
    _, _, last = csv.reader((tmp_path / "method_quantities.csv").read_text().splitlines())
    assert last == [r"$\tau$", "4", "1", "'=clipped", "2", "0.25"]
    assert not (tmp_path / "pace.png").exists()
    with pytest.raises(ValueError, match="damaged: method/a"):
        runs.read(change_records(own, **{"method/a": ("text", [1])}))


@pytest.mark.parametrize("sign", [1, -1])
def test_an_axis_shows_the_range_in_which_the_methods_end(sign):
    axis = blank_figure(4, 3).subplots()
    for end in (96, 97, 98):
        axis.plot([100 * (sign < 0) + sign * (end - gap) for gap in (30, 8, 2, 1, 0.5, 0)])
    zoom_to_results(axis, sign > 0)
    assert axis.get_ylim() == pytest.approx((95, 98.15) if sign > 0 else (1.85, 5))


def test_a_method_that_ends_far_behind_stays_in_the_plot():
    axis = blank_figure(4, 3).subplots()
    for curve in ([70, 95, 96], [70, 96, 98], [70, 30, 10]):
        axis.plot(curve)
    zoom_to_results(axis, True)
    assert 0 < axis.get_ylim()[0] < 10


def test_a_narrow_logarithmic_axis_has_ticks():
    axis = blank_figure(4, 3).subplots()
    axis.semilogx([31, 33], [1, 2])
    label_axis(axis, "", "")
    assert sum(31 <= tick <= 33 for tick in axis.get_xticks()) >= 2


@pytest.mark.parametrize(("factor", "scale"), [(3, "linear"), (100, "log")])
def test_times_that_span_decades_are_logarithmic(tmp_path, factor, scale):
    _, slow = write_methods(tmp_path / "runs", ["fast", "slow"])
    change_records(slow, seconds=[2 * factor] * 2, communication_seconds_per_step=[0.1 * factor] * 2)
    data = groups.load([tmp_path / "runs"])
    assert curves.plot_costs(data).figure.axes[-1].get_xscale() == scale
    assert times.plot_step(data).figure.axes[0].get_xscale() == scale


def test_sections_with_nothing_to_show_are_left_out(tmp_path):
    pace = dict.fromkeys((*times.SUMS, "staleness_mean", "staleness_max"), (5, 5))
    nothing = dict.fromkeys(("compute_seconds_per_step", "communication_seconds_per_step"), (None, None))
    for run in write_methods(tmp_path / "runs", ["a", "b"]):
        change_records(run, asynchrony=(pace, pace), gain=(1, 1), delayed_part=(0, 0), **nothing)
    data = groups.load([tmp_path / "runs"])
    for plot in (times.plot_pace, times.plot_step, curves.plot_feedback, curves.plot_own_quantities):
        assert plot(data).figure is None


def test_equal_warnings_are_one_line_with_the_learning_rate_of_the_table(tmp_path):
    folder = write_experiment(tmp_path / "runs", implementations={"a": {}, "b": {}}, tune_by="metric")
    for name in "ab":
        for rate in (0.01, 0.02):
            options = {"seed": 1, "lr": {"base": rate, "scaling": "linear"}}
            write_run(folder / f"{name}-n4-s1-lr{rate}-tuning", (math.sqrt(rate),), data={"validation": 0.1}, **options)
        write_run(folder / f"{name}-n4-s1-lr0.02", epochs=3, **options)
    data = groups.load([folder])
    assert {row["peak learning rate"] for row in final_scores.table(data)} == {"0.08"}
    unfinished, _, edge = data.missing
    assert unfinished == f"{folder}/a-n4-s1-lr0.02, {folder}/b-n4-s1-lr0.02: 2 of 3 epochs are done"
    assert edge.startswith("a, b at n = 4: the best peak learning rate, 0.08 (from 0.02 in learning_rates), is the hi")
