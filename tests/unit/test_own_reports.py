"""Reports on methods of one's own: labels, searches, the order of the page, and sentences that must agree."""

import csv
import html

import pytest
from run_folders import change_records, write_experiment, write_run

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import compare
from hvd_gossip.dbench.report import conditions, curves, final_scores, groups, page, time_to_target
from hvd_gossip.utils.plotting import blank_figure

pytestmark = pytest.mark.slow

LABEL = "=Momentum <b>$x_1$</b> & 5% (ours)"


def write_groups(folder, results, **options):
    """Write a run for each seed of each implementation, given its final accuracy and its seconds per epoch."""
    write_experiment(folder, implementations={name: {} for name in results})
    for name, seeds in results.items():
        for seed, (accuracy, seconds) in enumerate(seeds, start=1):
            run = write_run(folder / f"{name}-n4-s{seed}", (0.8, accuracy), seed=seed, **options)
            change_records(run, seconds=(seconds, seconds))
    return folder


@pytest.mark.usefixtures("blank_plots")
def test_a_label_stays_text_in_all_files(tmp_path):
    folder = write_experiment(tmp_path / "runs", implementations={"ring": {}, "mine": {"label": LABEL}})
    for name in ("ring", "mine"):
        write_run(folder / f"{name}-n4-s1", seed=1)
    main(["report", str(folder), "--baseline", "mine", "--out", str(tmp_path / "out")])
    text = (tmp_path / "out" / "report.html").read_text()
    assert html.escape(LABEL, quote=False) in text and "<b>" not in text
    assert r"\textgreater{}$x_1$\textless{}" in (tmp_path / "out" / "results.tex").read_text()
    rows = list(csv.DictReader((tmp_path / "out" / "runs.csv").read_text().splitlines()))
    assert [row["implementation"] for row in rows] == ["ring", f"'{LABEL}"]


def test_after_values_were_added_the_results_are_those_of_the_best_setting(tmp_path):
    folder = write_experiment(tmp_path / "runs", implementations={"mine": {}}, tune_by="metric")
    for gamma, validation, test in ((0.1, 0.7, 0.95), (0.2, 0.8, 0.9), (0.4, 0.6, 0.99)):
        write_run(folder / f"mine-n4-s1@gamma={gamma}-tuning", (0.5, validation), seed=1, data={"validation": 0.1})
        write_run(folder / f"mine-n4-s1@gamma={gamma}", (0.5, test), seed=1)
    data = groups.load([folder])
    (row,) = final_scores.table(data)
    assert (row["tuned options"], row["final accuracy (%)"]) == ("gamma=0.2", "90.00")


def test_what_ends_behind_a_clearly_worse_method_is_not_tied_with_the_best(tmp_path):
    results = {
        "best": [(0.95, 1.0), (0.951, 1.01), (0.949, 0.99)],
        "steady": [(0.93, 1.5), (0.932, 1.52), (0.929, 1.49)],
        "erratic": [(0.86, 30.0), (0.949, 1.0), (0.9, 2.0)],
    }
    data = groups.load([write_groups(tmp_path / "runs", results)])
    for text in (time_to_target.sentences(data)[0], final_scores.sentences(data)[0]):
        assert "cannot separate" not in text and "too variable between seeds to be sure: erratic" in text
    assert "Clearly slower: steady" in time_to_target.sentences(data)[0]


@pytest.mark.parametrize(("offset", "expected"), [(0, "All take the same steps"), (1, "also differ in steps")])
def test_steps_that_only_the_seed_changes_are_no_difference(tmp_path, offset, expected):
    folder = write_groups(tmp_path / "runs", dict.fromkeys("ab", ((0.9, 1.0),) * 2))
    for name, extra in (("a", 0), ("b", offset)):
        for seed in (1, 2):
            change_records(folder / f"{name}-n4-s{seed}", step=(10, 20 + 5 * seed + extra))
    assert expected in conditions.describe_training(groups.load([folder]).groups)


def test_a_diverging_curve_leaves_the_plot(tmp_path):
    folder = write_groups(tmp_path / "runs", dict.fromkeys("abc", ((0.9, 1.0),)))
    change_records(folder / "c-n4-s1", train_loss=(1.0, 1e12), consensus_distance=(0.1, 1e9))
    axes = curves.plot_epochs(groups.load([folder])).figure.axes
    tops = {axis.get_ylabel(): axis.get_ylim()[1] for axis in axes}
    assert 1 < tops["training loss"] < 2 and 0.1 < tops["consensus distance"] < 0.2
    axes = blank_figure(9, 3).subplots(1, 3)
    compare.draw_panels(axes, groups.load([folder]).runs, list("abc"), "epoch")
    assert 1 < axes[1].get_ylim()[1] < 2 and 0.1 < axes[2].get_ylim()[1] < 0.2


def test_the_fastest_method_is_not_named_without_saying_that_its_shards_differ(tmp_path):
    folder = write_experiment(tmp_path / "runs", implementations={"a": {}, "b": {}, "iid": {"label": "Even"}})
    for name, dirichlet in (("a", 0.1), ("b", 0.1), ("iid", None)):
        write_run(folder / f"{name}-n4-s1", seed=1, data={"dirichlet": dirichlet})
    data = groups.load([folder])
    assert time_to_target.sentences(data)[0].endswith("These runs also differ in data.dirichlet (Even).")
    assert "its own non-IID shard" in curves.plot_epochs(data).caption
    assert compare.labels(data.runs)[-1] == "Even: dpsgd, ring"


@pytest.mark.sampled(2)
@pytest.mark.parametrize("graphs", [("ring",), ("ring", "star", "exponential")])
def test_the_comparison_comes_first_and_trends_need_three_graphs(tmp_path, graphs):
    folder = write_experiment(tmp_path / "runs", implementations={name: {} for name in ("mine", *graphs)})
    write_run(folder / "mine-n4-s1", seed=1, algorithm="mine", extension="mine.py")
    for degree, graph in enumerate(graphs, start=1):
        run = write_run(folder / f"{graph}-n4-s1", seed=1, graph=graph, extension="mine.py")
        change_records(run, neighbors_per_step=(degree / 2, degree / 2))
    names = [panel.name for panel in page.draw_panels(groups.load([folder])) if panel.figure]
    assert names[:3] == ["differences", "budgets", "learning_curves"]
    assert ("connections" in names) == ("claims" in names) == (len(graphs) == 3)
