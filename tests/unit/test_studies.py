"""The studies: their records belong to their DBench files, and the pages say what the records do."""

import math
import sys
from pathlib import Path

import pytest
import torch
import yaml
from torch import nn

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import experiment_file, tuning

sys.path.append(str(Path(__file__).parents[2]))
from mpi_scripts.studies import store
from mpi_scripts.studies.fashion.small_fashion import DEBIAN
from mpi_scripts.studies.pages import __main__ as pages, scale
from mpi_scripts.studies.results import PAGES, ROOT, STUDIES, Records, number
from mpi_scripts.studies.speech.small_acoustic import UnrolledBLSTM

EXPERIMENTS = sorted(
    f"{study}/{path.stem}" for study in ("fashion", "speech", "characters") for path in (STUDIES / study).glob("*.yaml")
)
TUNED = [name for name in EXPERIMENTS if not name.endswith(("_tuning", "cnn"))]


@pytest.mark.sampled(5)
@pytest.mark.parametrize("name", pages.MODULES)
def test_the_tables_of_a_page_are_those_of_its_rows(name):
    tables = pages.MODULES[name].tables(STUDIES)
    files = pages.render(name, tables)
    assert {path: path.read_text() for path in files} == files, f"run python -m mpi_scripts.studies.pages {name}"
    page, *linked = files
    assert files[page].count(".. table of") + len(linked) == len(tables)
    assert set(PAGES.glob(f"tables/{name}_*")) == set(linked)


@pytest.mark.parametrize("name", ["scale", "ada", "gap", "default"])
def test_a_page_says_what_to_do_when_rows_are_missing(tmp_path, name):
    with pytest.raises(SystemExit, match=r"lacks the runs of .* mpi_scripts\.studies\.store"):
        pages.MODULES[name].tables(tmp_path)


def test_all_rows_fit_into_two_megabytes():
    assert 0 < sum(path.stat().st_size for path in STUDIES.glob("*/*.csv")) < 2e6


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", EXPERIMENTS)
def test_the_records_are_the_runs_of_their_dbench_file(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    specs = tuning.current_specs(experiment_file.load(STUDIES / f"{name}.yaml"))
    assert [row["run"] for row in Records(name).rows] == [spec.name for spec in specs]


@pytest.mark.parametrize("name", TUNED)
def test_each_tuned_learning_rate_has_the_lowest_validation_loss_and_lies_inside_its_grid(name):
    records, tried = Records(name), Records(f"{name}_tuning")
    assert tried["allreduce"]
    for implementation in {row["implementation"] for row in records.rows}:
        if rows := tried.get(implementation):
            best = min(rows, key=lambda row: number(row, "loss", math.inf))
            assert best not in (rows[0], rows[-1])
            assert {row["rate"] for row in records[implementation]} == {best["rate"]}


def test_all_graphs_have_runs_at_the_learning_rate_of_allreduce():
    _, common = scale.read(STUDIES)
    assert all(rows[0]["rate"] == common["allreduce", n][0]["rate"] for (_, n), rows in common.items())


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(not Path(DEBIAN).exists(), reason="Debian's package dataset-fashion-mnist is not installed")
def test_dbench_repeats_a_stored_run(tmp_path, monkeypatch):
    name = "exponential_0.0125"
    values = yaml.safe_load((STUDIES / "fashion/cnn.yaml").read_text())
    values |= {"implementations": {name: values["implementations"][name]}, "seeds": [1]}
    file = tmp_path / "fashion/cnn.yaml"
    file.parent.mkdir()
    file.write_text(yaml.safe_dump(values))
    (tmp_path / "mpi_scripts").symlink_to(ROOT / "mpi_scripts")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match="is not finished"):
        store.store(file, tmp_path)
    main(["dbench", str(file)])
    store.store(file, tmp_path)
    [found] = Records("fashion/cnn", tmp_path).rows
    stored = Records("fashion/cnn")[name][0]
    assert list(found) == list(stored)
    assert all(found[column] == stored[column] for column in ("run", "steps", "bytes"))
    # Other processors round differently; at this low rate that hardly grows.
    assert all(number(found, key) == pytest.approx(number(stored, key), rel=0.03) for key in ("loss", "gini"))


def test_the_unrolled_model_is_a_bidirectional_lstm():
    torch.manual_seed(0)
    ours, theirs = UnrolledBLSTM(3, 4, 5), nn.LSTM(3, 4, batch_first=True, bidirectional=True)
    # The third gate has its tanh from a sigmoid of twice its input.
    halved, state = torch.tensor([1, 1, 0.5, 1]).repeat_interleave(4), {}
    for direction, end in enumerate(("_l0", "_l0_reverse")):
        weights = {"weight_ih": ours.input, "weight_hh": ours.recurrent, "bias_ih": ours.bias, "bias_hh": 0 * ours.bias}
        state |= {name + end: (value[direction] * halved).T.squeeze() for name, value in weights.items()}
    theirs.load_state_dict(state)
    windows = torch.randn(2, 6, 3)
    torch.testing.assert_close(ours(windows), ours.classifier(theirs(windows)[0]))
