"""The papers' experiments are found by name, can be copied, and continue the folders of their earlier versions."""

from pathlib import Path

import pytest
import yaml

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import experiment_file, papers

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def refusal(capsys, *words):
    with pytest.raises(SystemExit, match="2"):
        main(["dbench", *words])
    (line,) = capsys.readouterr().err.splitlines()
    return line


def test_the_old_paths_lead_to_the_bundled_files():
    old = {path.stem: path.read_text() for path in ROOT.glob("mpi_scripts/papers/*.yaml")}
    assert old == {name: path.read_text() for name, path in papers.FILES.items()}
    assert len(old) == 7


def test_a_file_of_the_user_hides_a_name_but_a_folder_does_not():
    Path("five_minutes").mkdir()
    Path("dbench_lstm").touch()
    assert papers.find("five_minutes") == papers.FILES["five_minutes"]
    assert papers.find("dbench_lstm") == Path("dbench_lstm")


def test_an_unknown_name_lists_the_known_ones(capsys):
    assert ", ".join(papers.FILES) in refusal(capsys, "six_minutes")


def test_a_copy_overwrites_nothing(capsys):
    main(["dbench", "five_minutes", "--copy", "mine.yaml"])
    assert "mine.yaml exists" in refusal(capsys, "dbench_lstm", "--copy", "mine.yaml")
    assert Path("mine.yaml").read_text() == papers.FILES["five_minutes"].read_text()
    assert "cannot be written" in refusal(capsys, "dbench_lstm", "--copy", "missing/mine.yaml")
    assert "cannot be combined" in refusal(capsys, "dbench_lstm", "--copy", "other.yaml", "--dry_run")


def begin(values):
    """Leave a folder as an experiment with these entries does."""
    Path("old.yaml").write_text(yaml.safe_dump(values, sort_keys=False))
    folder = Path(values["folder"])
    folder.mkdir(parents=True)
    experiment_file.save(experiment_file.read(Path("old.yaml")), folder)
    return folder


def test_the_miniature_continues_a_folder_that_has_only_the_first_paper():
    values = yaml.safe_load(papers.FILES["five_minutes"].read_text())
    del values["implementations"]["random_ring"], values["implementations"]["delay_by_one"]
    folder = begin(values)
    experiment = experiment_file.read(papers.FILES["five_minutes"])
    experiment_file.check_folder(experiment, folder)
    assert len(experiment.groups) == 14
