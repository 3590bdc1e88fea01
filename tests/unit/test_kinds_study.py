"""The study of kinds of model: its runs are paired, its baseline is allreduce, and its tables follow its rows."""

import hashlib
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

sys.path.append(str(Path(__file__).parents[2]))
from mpi_scripts.studies.kinds import compare, runs as kinds_runs, wordnet
from mpi_scripts.studies.kinds.models import KINDS, Lion
from mpi_scripts.studies.pages import kinds as kinds_page
from mpi_scripts.studies.results import Results, number


@pytest.fixture
def tiny(monkeypatch):
    """Return the name of a kind with unused parameters and clipping that trains for four steps on two replicas."""
    kind = replace(KINDS["heads_adamw"], steps=4, replicas=(2,), max_norm=0.1)
    monkeypatch.setitem(KINDS, "heads_adamw", kind)
    monkeypatch.setattr(kinds_runs, "TEST_BATCH_SIZE", 30_000)
    return "heads_adamw"


def test_the_table_shows_the_stored_runs_at_the_best_rate_of_allreduce(tiny, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(kinds_runs, "TOLERANCE", 100)
    arguments = ["--kinds", tiny, "--out", str(tmp_path)]
    compare.main([*arguments, "--save"])
    rows = Results("kinds/runs", tmp_path).rows.values()
    best = min((row for row in rows if row["seed"] == "0"), key=lambda row: number(row, "loss"))
    losses = {(row["algorithm"], row["seed"]): number(row, "loss") for row in rows}
    excess = sum(100 * (losses["int4", seed] / losses["allreduce", seed] - 1) for seed in "123") / 3
    tables = kinds_page.tables(tmp_path)
    _, line = tables["models"]
    assert {row["rate"] for row in rows if row["algorithm"] == "int4"} == {best["rate"]}
    assert line[2] == "2"
    assert float(line[6].split()[0].replace("−", "-")) == pytest.approx(excess, abs=0.051)
    _, summary = tables["kinds"]
    assert summary[:2] == ["4-bit mean", "1"]
    assert summary[3] == line[6].split()[0]

    capsys.readouterr()
    compare.main([*arguments, "--seeds", "1"])
    [printed] = capsys.readouterr().out.splitlines()
    assert printed.endswith("int4"), "allreduce must not run again"
    compare.main([*arguments, "--save", "--resume"])
    assert not capsys.readouterr().out
    assert len(tables["more seeds"]) == 1


def test_a_setting_outside_the_tolerance_gets_more_seeds_and_a_higher_rate(tiny, tmp_path, monkeypatch):
    def train(run):
        loss = 1 + abs(run.rate - KINDS[tiny].first_rate)
        if run.algorithm == "int4":
            loss = 0.95 if run.seed <= 3 else 1.03
        values = {"kind": run.kind, "n": run.replicas, "steps": run.steps, "algorithm": run.algorithm}
        return values | {"first_loss": 2.0, "loss": loss, "bytes": 1, "cpu_seconds": 0}

    monkeypatch.setattr(compare, "train", train)
    compare.main(["--kinds", tiny, "--out", str(tmp_path), "--save"])
    _, line = kinds_page.tables(tmp_path)["more seeds"]
    # Three seeds at -5 % and nine at +3 %; 1 % of the learning rate is 0.0008.
    # The standard error is 1.04, and the 95 % interval of twelve seeds is 2.2 times as wide.
    assert line[3:] == ["12", "+1.0 ± 2.3", "+0.1 ± 0.0"]


def test_one_update_for_equal_replicas_changes_no_bit(tiny, monkeypatch):
    monkeypatch.setitem(KINDS, tiny, replace(KINDS[tiny], max_norm=None))
    run = replace(kinds_runs.first_run(tiny, 2), algorithm="int4")
    shared = kinds_runs.train(run)
    monkeypatch.setattr(kinds_runs, "SharingSimulator", kinds_runs.Simulator)
    assert shared["loss"] == kinds_runs.train(run)["loss"]


def test_lion_steps_by_the_sign_of_the_mixed_momentum():
    parameter = torch.nn.Parameter(torch.zeros(2))
    optimizer = Lion([parameter], lr=0.5)
    for gradient in ([100.0, 100.0], [-8.0, -10.0]):
        parameter.grad = torch.tensor(gradient)
        optimizer.step()
    # The momentum is 1 after the first step, so a gradient below -9 reverses the direction.
    assert parameter.tolist() == [-1.0, 0.0]


def test_one_model_on_all_batches_is_allreduce(tiny):
    run = kinds_runs.first_run(tiny, 2)
    merged = kinds_runs.train(run)
    separate = kinds_runs.train(run, may_merge=False)
    assert merged["loss"] == pytest.approx(separate["loss"], rel=1e-4)
    assert merged["bytes"] == separate["bytes"]


def test_another_text_than_that_of_the_stored_runs_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("WNSEARCHDIR", str(tmp_path))
    read = wordnet.categories.__wrapped__
    with pytest.raises(SystemExit, match="Install Debian's package wordnet-base"):
        read()
    (tmp_path / "data.noun").write_text("  1 A header\n00000001 05 n 01 cat 0 000 | a small animal  \n")
    with pytest.raises(SystemExit, match="has the checksum"):
        read()
    monkeypatch.setattr(wordnet, "CHECKSUM", hashlib.sha256(b"a small animal").hexdigest())
    assert read() == [["a small animal"]]
