"""The papers' experiments are found by name, can be copied, and continue the folders of their earlier versions."""

from importlib import import_module
from pathlib import Path

import pytest
import yaml

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import experiment_file, papers
from hvd_gossip.dbench.experiment import run_specs
from hvd_gossip.train.recipe import scale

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


@pytest.mark.parametrize("name", sorted(papers.FILES.keys() - {"five_minutes"}))
def test_the_learning_rates_surround_that_of_the_recipe_at_every_scale(name):
    experiment = experiment_file.load(papers.FILES[name], print)
    config = run_specs(experiment)[0].config()
    recipe = import_module(f"hvd_gossip.tasks.{config.task.replace('acoustic', 'kaldi')}").RECIPE
    for n in experiment.scales:
        peaks = [rate * scale(config.lr, n) for rate in experiment.learning_rates]
        assert min(peaks) < min(n * recipe.lr, recipe.max_lr) < max(peaks)
    assert len(experiment.seeds) == 5


def test_a_folder_that_was_begun_without_learning_rates_goes_on_without_them():
    values = yaml.safe_load(papers.FILES["dbench_lstm"].read_text()) | {"seeds": [1, 2, 3]}
    del values["learning_rates"], values["extend_rates"], values["options"]["lr"]
    folder = begin(values)
    with pytest.warns(UserWarning, match="begun without learning_rates.*set another folder"):
        experiment = experiment_file.read(ROOT / "mpi_scripts/papers/dbench_lstm.yaml")
    experiment_file.check_folder(experiment, folder)
    before = run_specs(experiment_file.read(Path("old.yaml")))
    assert [spec.folder for spec in run_specs(experiment)] == [spec.folder for spec in before]
    assert run_specs(experiment)[0].config().lr == before[0].config().lr
    # Whoever has edited the file wants what it says.
    Path("edited.yaml").write_text(papers.FILES["dbench_lstm"].read_text().replace("[1, 2, 4]", "[1, 2]"))
    with pytest.raises(ValueError, match="use: hvd-gossip dbench runs/dbench_lstm/experiment.yaml$"):
        experiment_file.check_folder(experiment_file.read(Path("edited.yaml")), folder)
