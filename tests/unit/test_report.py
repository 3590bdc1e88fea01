"""The HTML report: given numbers appear in its files, and what is missing is listed."""

from __future__ import annotations

import csv
import json
import re
import struct
from html.parser import HTMLParser
from pathlib import Path

import numpy as np
import pytest
from run_folders import NAMES, change_records, write_experiment, write_run

from hvd_gossip import graphs
from hvd_gossip.cli import main as cli
from hvd_gossip.dbench import compare
from hvd_gossip.dbench.report import connections, curves, groups, page, summary
from hvd_gossip.utils.plotting import to_image

pytestmark = pytest.mark.slow

GINI = 0.375
"""That of UNEQUAL: half of the mean absolute difference of two, 2 * 3 * 4 / 16 / 2, over the mean 2."""


def rows(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


class Balanced(HTMLParser):
    """Every tag that is opened is closed, in order; nothing comes from elsewhere."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.images = 0

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = dict(attrs)
        assert (values.get("href") or "#").startswith("#")
        if tag == "img":
            assert (values["src"] or "").startswith("data:image/png;base64,") and values["alt"]
            self.images += 1
        elif tag not in ("meta", "br"):
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def check_page(folder: Path) -> str:
    """The page, which stands by itself, and its plots, which are PNG."""
    text = (folder / page.PAGE).read_text()
    parser = Balanced()
    parser.feed(text)
    parser.close()
    assert not parser.open
    plots = list(folder.glob("*.png"))
    assert parser.images == len(plots) > 0
    for plot in plots:
        data = plot.read_bytes()
        width, height = struct.unpack(">II", data[16:24])
        assert data[:8] == b"\x89PNG\r\n\x1a\n" and width > 300 and height > 150
        assert (folder / f"{plot.stem}.csv").exists()
    return text


def test_norms_give_known_coefficients_in_the_files_of_the_report(tmp_path: Path, capsys) -> None:
    """From the file of norms to the CSV files behind the plots, by the command."""
    equal = ((2.0,) * 4,) * 3
    folders = [write_run(tmp_path / f"ring{s}", graph="ring", seed=s) for s in (1, 2)]
    folders += [write_run(tmp_path / f"complete{s}", replicas=equal, graph="complete", seed=s) for s in (1, 2)]
    cli.main(["report", *map(str, folders), "--out", str(tmp_path / "out")])
    assert f"report: {tmp_path / 'out' / 'report.html'}" in capsys.readouterr().out
    coefficients = [row for row in rows(tmp_path / "out" / "dispersion.csv") if row["quantity"] == "gini"]
    values = {
        name: {float(r["value"]) for r in coefficients if name in r["implementation"]} for name in ("ring", "complete")
    }
    assert values == {"ring": {GINI}, "complete": {0.0}}
    assert len(coefficients) == 4 * 2
    ranked = {
        (row["implementation"], row["tensor"], row["epoch"]): float(row["rank"])
        for row in rows(tmp_path / "out" / "tensor_ranks.csv")
    }
    assert {rank for (name, *_), rank in ranked.items() if "ring" in name} == {2.0}
    assert {tensor for _, tensor, _ in ranked} == set(NAMES)
    assert len(ranked) == 2 * len(NAMES) * len({row["epoch"] for row in coefficients})
    averaged = rows(tmp_path / "out" / "dispersion_after_averaging.csv")
    ring = {(row["quantity"], float(row["value"])) for row in averaged if "ring" in row["implementation"]}
    assert ring == {("gini before averaging", GINI), ("gini after averaging", GINI / 2)}
    layers = [row for row in rows(tmp_path / "out" / "dispersion_by_layer.csv") if row["seed"] == "1"]
    assert {(row["layer"], float(row["value"])) for row in layers} == {(n, g) for n in "12" for g in (GINI, 0.0)}
    points = rows(tmp_path / "out" / "connections.csv")
    assert {float(p["x"]) for p in points if "Gini" in p["quantity"] and "ring" in p["implementation"]} == {GINI}
    check_page(tmp_path / "out")


def test_the_correlation_of_dispersion_and_accuracy_is_that_of_each_epoch(tmp_path: Path) -> None:
    """First the least dispersed runs are the best, then the worst."""
    runs = [
        write_run(tmp_path / f"{k}", (0.9 - 0.1 * k, 0.5 + 0.1 * k), ((1.0, 1.0, 1.0, 2.0 + k),) * 3, seed=k)
        for k in range(5)
    ]
    panel = connections.plot_epochs(groups.load(runs))
    assert {(row["epoch"], row["tau"]) for row in panel.rows} == {(1, -1), (2, 1)}
    assert len(panel.rows) == 4


@pytest.mark.parametrize(("peak", "is_named"), [(0.08, False), (0.16, True)])
def test_names_show_the_base_rate_only_if_the_peaks_differ(tmp_path, peak, is_named):
    for graph, base, own_peak in (("complete", 0.02, 0.08), ("ring", peak / 3, peak)):
        about = write_run(tmp_path / graph, graph=graph, lr={"base": base, "scaling": "effective"}) / "about.json"
        about.write_text(json.dumps(json.loads(about.read_text()) | {"peak_lr": own_peak}))
    names = [group.implementation for group in groups.load([tmp_path / "complete", tmp_path / "ring"]).groups]
    assert ["lr.base" in name for name in names] == [is_named] * 2


@pytest.mark.exhaustive
def test_epochs_may_be_without_evaluation(tmp_path: Path) -> None:
    """None stands for them: the final metric of an unfinished run is that of its last evaluation."""
    values, options = (None, 0.5, None, 0.9, None), {"evaluate_every": 2, "epochs": 6}
    folders = [
        write_run(tmp_path / f"{g}{s}", values, graph=g, seed=s, **options) for g in ("ring", "torus") for s in (1, 2)
    ]
    data = groups.load(folders)
    assert [group.final_metrics() for group in data.groups] == [[90.0, 90.0]] * 2
    assert [row["epochs to 85 %"] for row in summary.table(data)] == ["4", "4"]
    page.write(data, tmp_path / "out")
    check_page(tmp_path / "out")
    points = [r for r in rows(tmp_path / "out" / "learning_curves.csv") if "averaged" in r["quantity"]]
    assert {(int(r["epoch"]), float(r["value"])) for r in points} == {(2, 50.0), (4, 90.0)}
    compare.draw(data.runs, tmp_path / "curves.png")


@pytest.mark.usefixtures("blank_plots")
def test_epochs_without_norms_keep_their_place_and_are_listed(tmp_path: Path) -> None:
    runs = [write_run(tmp_path / f"{graph}", values=(0.5,) * 4, graph=graph) for graph in ("ring", "torus")]
    (runs[0] / "norms" / "epoch_00002.h5").unlink()
    data = groups.load(runs)
    assert f"{runs[0]}: no norms were recorded for the epochs 2" in data.missing
    page.write(data, tmp_path / "out")
    for name, key in (("dispersion", "epoch"), ("tensor_ranks", "epoch")):
        ring = {row[key] for row in rows(tmp_path / "out" / f"{name}.csv") if "ring" in row["implementation"]}
        assert ring == {"1", "3", "4"}, name


@pytest.mark.usefixtures("blank_plots")
def test_costs_are_listed_for_each_seed(tmp_path: Path) -> None:
    runs = [change_records(write_run(tmp_path / f"{seed}", seed=seed), seconds=(seed, seed)) for seed in (1, 2)]
    page.write(groups.load(runs), tmp_path / "out")
    times = [row for row in rows(tmp_path / "out" / "budgets.csv") if row["axis"] == "training time (s)"]
    assert {(row["seed"], row["epoch"]): float(row["spent"]) for row in times} == {
        ("1", "1"): 1, ("1", "2"): 2, ("2", "1"): 2, ("2", "2"): 4,
    }  # fmt: skip


@pytest.mark.usefixtures("blank_plots")
def test_a_time_that_was_not_recorded_is_empty(tmp_path: Path) -> None:
    page.write(groups.load([write_run(tmp_path / "a")]), tmp_path / "out")
    assert [row["recording of norms (ms)"] for row in rows(tmp_path / "out" / "costs.csv")] == [""]


@pytest.mark.usefixtures("blank_plots")
def test_costs_are_cumulative(tmp_path: Path) -> None:
    data = groups.load([write_run(tmp_path / "a", values=(0.5, 0.86, 0.9))])
    page.write(data, tmp_path / "out")
    budgets = [row for row in rows(tmp_path / "out" / "budgets.csv") if row["axis"].startswith("MB")]
    assert [float(row["spent"]) for row in budgets] == pytest.approx([10.0, 20.0, 30.0])
    (line,) = summary.table(data)
    assert (line["epochs to 85 %"], line["bytes to 85 %"]) == ("2", "20.0 MB")
    assert (line["accuracy (%), averaged model"], line["seeds"]) == ("90.00", "1")


def test_missing_parts_are_listed(tmp_path: Path) -> None:
    whole, unfinished = write_run(tmp_path / "whole"), write_run(tmp_path / "unfinished", graph="torus", epochs=9)
    silent, half = write_run(tmp_path / "silent", graph="complete", replicas=None), write_run(tmp_path / "half", seed=2)
    (half / "metrics.jsonl").write_text("")
    damaged = write_run(tmp_path / "damaged", seed=3)
    (damaged / "norms" / "epoch_00001.h5").write_bytes(b"damaged")
    data = groups.load([whole, unfinished, silent, half, damaged, tmp_path / "nothing"])
    page.write(data, tmp_path / "out")
    text = check_page(tmp_path / "out")
    for part in ("2 of 9 epochs are done", "no norms were recorded", "no epoch has finished yet", "there is no folder",
                 "only one seed", "is damaged"):  # fmt: skip
        assert part in text, part


@pytest.mark.filterwarnings("error:Data has no positive values")
def test_a_single_replica_that_sends_nothing_is_plotted(tmp_path: Path) -> None:
    run = change_records(write_run(tmp_path / "run", replicas=None, n=1), bytes_per_step=(0, 0))
    assert to_image(curves.plot_costs(groups.load([run])).figure)


def test_runs_without_norms_share_one_warning(tmp_path: Path) -> None:
    runs = [write_run(tmp_path / f"{seed}", replicas=None, seed=seed) for seed in range(5)]
    (warning,) = groups.load(runs).missing
    assert warning.startswith("no norms were recorded")
    assert warning.endswith(f"{runs[2]} and 2 more")


def test_a_run_that_diverged_is_reported(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "a", values=(0.5, 0.6))
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    lines[-1] |= {"accuracy": None, "accuracy_mean": None, "accuracy_worst": None, "train_loss": None}
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    page.write(groups.load([folder, write_run(tmp_path / "b", seed=2)]), tmp_path / "out")
    assert "diverged with at least one seed" in check_page(tmp_path / "out")


@pytest.mark.parametrize("renders", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
def test_many_runs_and_scales_make_one_page(tmp_path: Path, renders: bool, request) -> None:
    if not renders:
        request.getfixturevalue("blank_plots")
    runs = [
        write_run(tmp_path / f"{graph}{n}{seed}", values=np.linspace(0.5, 0.9, 5).tolist(), graph=graph, n=n, seed=seed)
        for graph in ("ring", "torus", "exponential", "complete", "ada:k0=4,gamma=1")
        for n in (4, 8)
        for seed in (1, 2)
    ]
    data = groups.load(runs)
    assert len(data.groups) == 10 and data.scales == [4, 8]
    page.write(data, tmp_path / "out")
    text = check_page(tmp_path / "out") if renders else (tmp_path / "out" / page.PAGE).read_text()
    assert text.count("ada:k0=4,gamma=1") > 2


def test_the_command_leaves_out_folders_that_hold_no_run(tmp_path: Path, capsys) -> None:
    good = write_run(tmp_path / "good")
    cli.main(["report", str(good), str(tmp_path / "nothing"), "--out", str(tmp_path / "out")])
    shown = capsys.readouterr()
    assert f"left out: there is no folder {tmp_path / 'nothing'}" in shown.err
    assert "dpsgd, ring" in shown.out and check_page(tmp_path / "out")


@pytest.mark.usefixtures("blank_plots")
def test_a_users_own_algorithm_and_graph_are_compared_without_their_code(tmp_path: Path) -> None:
    methods = {"allreduce": {"algorithm": "allreduce"}, "own": {"algorithm": "mine:rate=2"}, "graph": {"graph": "mine"}}
    for place, (name, method) in enumerate(methods.items()):
        for seed in (1, 2):
            write_run(tmp_path / "runs" / f"{name}{seed}", (0.9 - 0.1 * place + seed / 1000,), seed=seed, **method)
    cli.main(["report", str(tmp_path / "runs"), "--out", str(tmp_path / "out"), "--clock.ranks_per_node", "2"])
    found = {row["implementation"]: float(row["difference"]) for row in rows(tmp_path / "out" / "significance.csv")}
    assert found == pytest.approx({"mine:rate=2, ring": -10, "dpsgd, mine": -20})
    assert "unless you pass its file with --extension: dpsgd, mine" in (tmp_path / "out" / page.PAGE).read_text()


@pytest.mark.usefixtures("blank_plots")
def test_an_extension_gives_a_users_graph_its_gap_and_its_time(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setitem(graphs.GRAPHS, "mine", None)
    extension = tmp_path / "own_graph_of_report.py"
    extension.write_text("from hvd_gossip import graphs\ngraphs.GRAPHS['mine'] = lambda n: graphs.ring(n)\n")
    runs = [str(write_run(tmp_path / graph, graph=graph)) for graph in ("mine", "ring")]
    cli.main(["report", *runs, "--out", str(tmp_path), "--clock.ranks_per_node=2", "--extension", str(extension)])
    gaps = [float(row["x"]) for row in rows(tmp_path / "connections.csv") if row["quantity"] == "spectral gap"]
    assert gaps == pytest.approx([2 / 3] * 2)
    own, ring = (float(row["seconds"]) for row in rows(tmp_path / "runs.csv"))
    assert own == ring


@pytest.mark.parametrize(("version", "count"), [("0.5.0.post1", 1), ("0.6.0", 0)])
def test_bytes_from_before_slices_are_marked(tmp_path: Path, version: str, count: int) -> None:
    about = write_run(tmp_path / "run", graph="ada") / "about.json"
    about.write_text(json.dumps(json.loads(about.read_text()) | {"versions": {"hvd_gossip": version}}))
    assert sum("one model for each neighbor" in note for note in groups.load([tmp_path]).missing) == count


def test_the_pace_of_replicas_is_that_of_the_records(tmp_path: Path) -> None:
    """Sums over epochs, and the staleness of a mean gradient."""
    pace = {
        "steps": [10, 2],
        "exchanges": [6, 6],
        "staleness_mean": [0.5, 5.0],
        "staleness_max": [1, 7],
        "compute_seconds": [2.0, 4.0],
        "wait_seconds": [2.0, 0.0],
        "exchange_seconds": [0.5, 0.5],
    }
    folder = write_run(tmp_path / "run", graph="ring")
    epochs = len((folder / "metrics.jsonl").read_text().splitlines())
    change_records(folder, asynchrony=[pace] * epochs)
    cli.main(["report", str(folder), "--out", str(tmp_path / "out")])
    first, second = rows(tmp_path / "out" / "pace.csv")
    assert (float(first["steps"]), float(second["steps"])) == (10 * epochs, 2 * epochs)
    assert (float(first["steps per second"]), float(second["steps per second"])) == (5.0, 0.5)
    assert (float(first["staleness"]), float(second["largest staleness"])) == (0.5, 7.0)
    check_page(tmp_path / "out")


def test_csv_files_have_plain_numbers_and_no_formulas(tmp_path: Path) -> None:
    folder = write_experiment(tmp_path / "runs", implementations={"_größe": {}, "-ring": {}})
    finals = {("_größe", 1): 0.9, ("_größe", 2): 0.94, ("-ring", 1): 0.8, ("-ring", 2): 0.82}
    runs = [write_run(folder / f"{name}-n4-s{s}", (0.5, value), seed=s) for (name, s), value in finals.items()]
    page.write(groups.load(runs), tmp_path)
    first, second = rows(tmp_path / "summary.csv")
    assert (first.pop("implementation"), second["implementation"], second["epochs to 85 %"]) == ("_größe", "'-ring", "")
    numbers = {name: float(value or "nan") for name, value in first.items()}
    assert numbers["accuracy (%), averaged model"] == pytest.approx(92)
    assert numbers["accuracy (%), averaged model, standard deviation"] == pytest.approx(8**0.5)
    assert (numbers["bytes per step and replica"], numbers["bytes to 85 %"]) == (1e6, 2e7)
    (row,) = rows(tmp_path / "significance.csv")
    assert float(row["difference"]) == pytest.approx(-11)
    # The variances are 8 and 2. Each counts as at least their mean, which has two degrees of freedom.
    assert float(row["low"]) == pytest.approx(-11 - 4.3027 * 6.5**0.5, abs=1e-3)
    assert "92.00 (2.83)" in check_page(tmp_path)
    lines = (tmp_path / "results.tex").read_text().splitlines()
    assert lines[6].startswith(r"\_größe & 2 & 92.00 &  & baseline")
    assert lines[7].startswith(r"-ring & 2 & 81.00 & $-$11.00 $\pm$ 10.97 & worse")


def test_a_page_for_a_paper_has_truetype_fonts_and_no_empty_parts_or_paths(tmp_path: Path) -> None:
    options = {"replicas": None, "init_from": "/home/someone/runs/first", "lr": {"base": 0.01, "scaling": "linear"}}
    runs = [write_run(tmp_path / "my runs" / graph, graph=graph, **options) for graph in ("ring", "torus")]
    change_records(runs[0], consensus_distance=(0, 0))
    out = tmp_path / "out"
    data = groups.load([*runs, tmp_path / "my runs" / "nothing"])
    page.write(data, out, "pdf")
    text = re.sub(r'base64,[^"]*', "", check_page(out))
    assert "someone" not in text and tmp_path.name not in text
    assert "there is no folder nothing." in text
    assert "<dt>init_from</dt><dd>first</dd>" in text
    assert '<th class="number">peak learning rate</th>' in text and '<td class="number">0.04</td>' in text
    # Two graphs show no trend.
    assert {path.stem for path in out.glob("*.pdf")} == {
        "differences", "learning_curves", "time_to_target", "budgets", "costs",
    }  # fmt: skip
    assert len(rows(out / "scaling.csv")) == 2
    figure = (out / "learning_curves.pdf").read_bytes()
    assert b"/FontFile2" in figure and b"/Type3" not in figure
