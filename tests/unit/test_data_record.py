"""A run tells and stores its classes and its test set, and is not resumed with another test set."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import yaml

from hvd_gossip.dbench import budgets, experiment_file
from hvd_gossip.dbench.experiment import run_specs, to_arguments
from hvd_gossip.tasks import load
from hvd_gossip.train.options import DataConfig, TrainConfig
from hvd_gossip.train.records.checksums import record_checksums
from hvd_gossip.train.records.data_record import record_data
from hvd_gossip.train.records.run_folder import save_about
from hvd_gossip.train.run import simulate


@pytest.fixture
def data(tmp_path):
    folder = tmp_path / "data"
    folder.mkdir()
    for name, text in (("a.txt", "ab " * 4000), ("b.txt", "ba " * 40), ("c.txt", "aa " * 40)):
        (folder / name).write_text(text)
    return folder


def begin(folder, task):
    origin = folder if (folder / "about.json").exists() else None
    record_data(folder, task)
    save_about(folder, task, task.models["tdnn"](), 2, True)
    record_checksums(folder, task, None, origin)


def test_a_run_tells_and_stores_its_data_even_without_progress(tmp_path, data, capsys):
    options = DataConfig(folder=str(data), test="b.txt", batch_size=128)
    config = TrainConfig("characters", "tdnn", n=1, epochs=1, run=str(tmp_path / "run"), progress="none", data=options)
    folder = simulate(config)
    lines = [f"{folder}: 4 classes: '\\n' ' ' a b", f"{folder}: test set (chosen with --data.test): b.txt"]
    assert capsys.readouterr().out.splitlines() == [*lines, f"model: {folder}/merged.pt"]
    stored = json.loads((folder / "data.json").read_text())
    assert (stored["classes"], stored["test"]) == (["\n", " ", "a", "b"], ["b.txt"])
    options.test = "c.txt"
    with pytest.raises(ValueError, match="different run .data.test: 'b.txt', now 'c.txt'"):
        simulate(config)


def test_resuming_with_other_text_of_the_same_length_is_refused(tmp_path, data):
    begin(tmp_path, load("characters", str(data)))
    (data / "b.txt").write_text("bb " * 40)
    with pytest.raises(ValueError, match="the data has changed"):
        begin(tmp_path, load("characters", str(data)))


def test_a_run_resumes_only_with_its_own_test_set(tmp_path, data):
    first, other = (load("characters", str(data), test=name) for name in ("b.txt", "c.txt"))
    begin(tmp_path, first)
    with pytest.raises(ValueError, match="the test set is now c.txt"):
        begin(tmp_path, other)
    (tmp_path / "next").mkdir()
    begin(tmp_path / "next", other)
    with pytest.raises(ValueError, match="may have seen the new test set"):
        record_checksums(tmp_path / "next", other, None, tmp_path)
    begin(tmp_path, first)
    assert json.loads((tmp_path / "data.json").read_text())["test"] == ["b.txt"]


def test_stored_records_still_tell_the_test_set(tmp_path, data):
    run = shutil.copytree(Path(__file__).parents[1] / "released/stored_1c7ae52/records", tmp_path / "run")
    begin(run, load("characters", str(data), test="b.txt"))
    with pytest.raises(ValueError, match="the test set is now c.txt"):
        begin(run, load("characters", str(data), test="c.txt"))


def test_a_run_of_an_earlier_release_resumes_only_with_its_own_test_set(tmp_path, data):
    first, same_size = (load("characters", str(data), test=name) for name in ("b.txt", "c.txt"))
    begin(tmp_path, first)
    (tmp_path / "data.json").unlink()
    with pytest.raises(ValueError, match="may have seen the new test set"):
        begin(tmp_path, same_size)
    assert not (tmp_path / "data.json").exists()
    begin(tmp_path, first)
    assert json.loads((tmp_path / "data.json").read_text())["test"] == ["b.txt"]


def test_an_experiment_passes_the_options_on(tmp_path, data):
    options = {"task": "characters", "data": {"folder": str(data), "test": ["b.txt", "c.txt"]}}
    values = {"folder": str(tmp_path / "runs"), "scales": [2], "implementations": {"a": {}}, "options": options}
    (tmp_path / "e.yaml").write_text(yaml.safe_dump(values))
    spec = run_specs(experiment_file.read(tmp_path / "e.yaml"))[0]
    assert "--data.test" in to_arguments(spec.options)
    assert budgets.resolved(spec.config(), 2)[1].summary.test == ("b.txt", "c.txt")


@pytest.mark.parametrize(
    ("name", "message"), [("digits", "does not apply to task"), ("acoustic", "requires --data.folder")]
)
def test_an_option_without_an_effect_is_refused(name, message):
    with pytest.raises(ValueError, match=f"--data.tier {message}"):
        load(name, tier="phones")
