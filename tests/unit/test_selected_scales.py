"""dbench --scales runs a part of an experiment."""

from pathlib import Path

import pytest
import yaml

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import execute, experiment_file

EXPERIMENT = {
    "folder": "runs",
    "implementations": {"ring": {"graph": "ring"}, "own": {"graph": "ring", "scales": [8, 16]}},
    "scales": [2, 4, 8],
    "seeds": [1],
    "equal_steps": True,
    "options": {"epochs": 2, "data": {"batch_size": 4}},
}


@pytest.fixture(autouse=True)
def started(tmp_path, monkeypatch):
    """The epochs of the runs that dbench would have started, by name."""
    monkeypatch.chdir(tmp_path)
    Path("file.yaml").write_text(yaml.safe_dump(EXPERIMENT, sort_keys=False))
    epochs = {}

    def run_all(experiment, specs, progress, limit):
        epochs.update({spec.name: spec.options["epochs"] for spec in specs})
        return []

    monkeypatch.setattr(execute, "run_all", run_all)
    return epochs


def test_later_scales_continue_the_folder_with_the_budget_of_the_first_scale(started):
    main(["dbench", "file.yaml", "--scales", "8"])
    assert started == {"ring-n8-s1": 8, "own-n8-s1": 8}
    assert experiment_file.read_copy(Path("runs")).scales == [2, 4, 8]
    started.clear()
    main(["dbench", "file.yaml", "--scales", "16"])
    assert started == {"own-n16-s1": 16}


@pytest.mark.parametrize("words", [["2", "4"], ["4,2"], ["2,", "4"], ["2", "--scales", "4"]])
def test_scales_are_separated_by_spaces_or_commas(started, words):
    main(["dbench", "file.yaml", "--scales", *words])
    assert started == {"ring-n2-s1": 2, "ring-n4-s1": 4}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("file.yaml --scales 2 3", "no scale 3. Choose --scales from 2 4 8 16, or add it to `scales` in the file."),
        ("file.yaml --scales two", "takes numbers of replicas"),
        ("file.yaml --scales ,", "takes numbers of replicas"),
        ("file.yaml --scales", "--scales"),
        ("--scales 2 4 file.yaml", "The experiment argument is missing"),
    ],
)
def test_wrong_scales_are_refused_in_one_line(capsys, line, message):
    with pytest.raises(SystemExit, match="2"):
        main(["dbench", *line.split()])
    (error,) = capsys.readouterr().err.splitlines()
    assert message in error
    assert not Path("runs").exists()
