"""The study of kinds of model: its runs are paired, its baseline is allreduce, and its tables follow its rows."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[2] / "mpi_scripts" / "studies"))
import kinds_page
import kinds_runs
import kinds_study
from model_kinds import KINDS
from results import Results, number


@pytest.fixture
def tiny(monkeypatch):
    """Return the name of a kind with unused parameters and clipping that trains for four steps on two replicas."""
    kind = replace(KINDS["heads_adamw"], steps=4, replicas=(2,), max_norm=0.1)
    monkeypatch.setitem(KINDS, "heads_adamw", kind)
    monkeypatch.setattr(kinds_runs, "TEST_BATCH_SIZE", 30_000)
    return "heads_adamw"


def test_the_table_shows_the_stored_runs_at_the_best_rate_of_allreduce(tiny, tmp_path, capsys):
    arguments = ["--kinds", tiny, "--out", str(tmp_path)]
    kinds_study.main([*arguments, "--save"])
    rows = Results("kinds", tmp_path).rows.values()
    best = min((row for row in rows if row["seed"] == "0"), key=lambda row: number(row, "loss"))
    losses = {(row["algorithm"], row["seed"]): number(row, "loss") for row in rows}
    excess = sum(100 * (losses["auto", seed] / losses["allreduce", seed] - 1) for seed in "123") / 3
    tables = kinds_page.tables(tmp_path)
    _, line = tables["tuning kinds"]
    assert line[2:4] == ["2", best["rate"]]
    assert float(line[5].split()[0].replace("−", "-")) == pytest.approx(excess, abs=0.051)
    assert tables["held-out kinds"] == [kinds_page.HEADER]

    capsys.readouterr()
    kinds_study.main([*arguments, "--seeds", "1"])
    [printed] = capsys.readouterr().out.splitlines()
    assert printed.endswith("auto"), "allreduce must not run again"


def test_one_model_on_all_batches_is_allreduce(tiny):
    run = kinds_runs.first_run(tiny, 2)
    merged = kinds_runs.train(run)
    separate = kinds_runs.train(run, may_merge=False)
    assert merged["loss"] == pytest.approx(separate["loss"], rel=1e-4)
    assert merged["bytes"] == separate["bytes"]
