"""The papers' experiment files can be run."""

import json
import runpy
from pathlib import Path
from statistics import mean

import pytest

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import experiment_file, papers, runs, tuning

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAPERS = ROOT / "mpi_scripts/studies/papers"
FULL_SIZE = {
    "dbench_resnet20": (75, 96),
    "dbench_densenet100": (75, 96),
    "dbench_lstm": (72, 96),
    "dbench_resnet50": (93, 1008),
    "spectral_gap_speech": (84, 128),
    "spectral_gap_imagenet": (84, 128),
}
"""The number of runs that try the first three learning rates, and the largest scale."""


def dry_run(path, capsys):
    main(["dbench", str(path), "--dry_run"])
    return [line.split() for line in capsys.readouterr().out.splitlines() if not line.startswith("#")]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", sorted(papers.FILES.keys() - {"five_minutes"}))
def test_a_full_experiment_passes_a_dry_run_without_its_data(name, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    commands = dry_run(papers.FILES[name], capsys)
    scales = [int(words[words.index("-n") + 1]) for words in commands]
    assert (len(commands), max(scales)) == FULL_SIZE[name]
    assert not list(tmp_path.iterdir())


def test_the_study_of_resnet20_tunes_all_methods_alike_with_the_settings_of_the_paper(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    study = experiment_file.read(PAPERS / "resnet20.yaml")
    paper = experiment_file.read(papers.FILES["dbench_resnet20"])
    assert paper.options.items() <= study.options.items()
    assert paper.implementations["Ada"] == study.implementations["Ada"]
    assert {tuple(study.grid(name).learning_rates) for name in study.implementations} == {(0.06, 0.12)}


@pytest.mark.parametrize("path", sorted(set(PAPERS.glob("*.yaml")) - {PAPERS / "resnet20.yaml"}), ids=lambda p: p.stem)
def test_every_run_that_the_study_lists_has_a_record(path, tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    folder = PAPERS / path.stem
    copy = tmp_path / path.name
    copy.write_text(path.read_text().replace(f"folder: runs/{path.stem}", f"folder: {folder}"))
    experiment = experiment_file.read(copy)
    experiment_file.check_folder(experiment, folder)
    listed = [spec.folder for spec in tuning.current_specs(experiment)]
    assert [run.name for run in listed if not runs.is_finished(run)] == []
    assert set(listed) == {records.parent for records in folder.glob("*/metrics.jsonl")}


@pytest.mark.exhaustive
def test_the_study_of_batches_is_tuned_and_its_table_is_in_the_manual():
    publish = runpy.run_path(str(PAPERS / "publish.py"))
    reports = publish["load"]()
    assert {f"batch_{size}" for size in reports} == {path.stem for path in PAPERS.glob("batch_*.yaml")}
    # A best learning rate at the end of its grid would be listed here, as would a missing dispersion.
    assert [data.missing for data in reports.values()] == [[]] * len(reports)
    lines = [" ".join(line.split()) for line in (ROOT / "docs/studies/papers.rst").read_text().splitlines()]
    for row in publish["table"](reports):
        assert " ".join(filter(None, row)) in lines


@pytest.mark.parametrize(
    ("study", "metric", "form"), [("cifar10", "accuracy", ".2%"), ("treebank", "perplexity", ".1f")]
)
def test_the_manual_shows_every_recorded_run_of_the_study(study, metric, form):
    rows = [" ".join(line.split()) for line in (ROOT / "docs/studies/papers.rst").read_text().splitlines()]
    methods = {}
    for path in sorted(PAPERS.glob(f"{study}/*/metrics.jsonl")):
        records = [json.loads(line) for line in path.read_text().splitlines()]
        methods.setdefault(path.parent.name.rpartition("-s")[0], []).append(records)
    assert methods
    for method, seeds in methods.items():
        name = method.rpartition("-n")[0].replace("_", " ")
        results = ", ".join(format(run[-1][metric], form).rstrip("%") for run in seeds)
        test_loss = mean(run[-1]["loss"] for run in seeds)
        train_loss = mean(run[-1]["train_loss"] for run in seeds)
        assert f"{name} {results} {test_loss:.3f} {train_loss:.3f}" in rows
