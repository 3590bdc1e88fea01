"""The papers' experiments are found by name, can be copied, and continue the folders of their earlier versions."""

import dataclasses
import shlex
from importlib import import_module
from pathlib import Path

import pytest
import yaml

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import experiment_file, papers
from hvd_gossip.dbench.experiment import run_specs
from hvd_gossip.train.recipe import scale


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def refusal(capsys, *words):
    with pytest.raises(SystemExit, match="2"):
        main(["dbench", *words])
    (line,) = capsys.readouterr().err.splitlines()
    return line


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
    experiment = experiment_file.load(papers.FILES[name])
    config = run_specs(experiment)[0].config()
    recipe = import_module(f"hvd_gossip.tasks.{config.task.replace('acoustic', 'kaldi')}").RECIPE
    for n in experiment.scales:
        peaks = [rate * scale(config.lr, n) for rate in experiment.learning_rates]
        assert min(peaks) < min(n * recipe.lr, recipe.max_lr) < max(peaks)
    assert len(experiment.seeds) == 5


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", sorted(papers.FILES.keys() - {"five_minutes"}))
@pytest.mark.parametrize(
    ("launcher", "expected"),
    [
        ("srun", ["--gpus-per-node={ranks}", "--cpus-per-task={cores}"]),
        ("flux", ["--gpus-per-task=1", "--cores-per-task={cores}"]),
        ("jsrun", ["--gpu_per_rs={ranks}", "--cpu_per_rs={total}", "--bind=packed:{cores}"]),
        ("mpirun", ["ppr:{ranks}:node:PE={cores}"]),
    ],
)
def test_a_full_experiment_asks_each_launcher_for_gpus_and_cores(name, launcher, expected, monkeypatch, capsys):
    monkeypatch.setattr("hvd_gossip.cli.launch.mpirun_version", lambda environment: "Open MPI")
    monkeypatch.setenv("SLURM_PMIX_FENCE", "ring")
    experiment = experiment_file.load(papers.FILES[name])
    words = shlex.split(experiment.launch.format(n=experiment.scales[0], options=""))
    main(["launch", "--dry_run", "--launcher", launcher, *words[2:]])
    shown = capsys.readouterr().out.split()
    ranks = 6 if name.startswith("dbench") else 4
    cores = 7 if experiment.options["task"] == "imagenet" else 4
    assert {word.format(ranks=ranks, cores=cores, total=ranks * cores) for word in expected} <= set(shown)
    assert shown[-3:] == ["train", "--device", "cuda"]


OLD_LAUNCH = "hvd-gossip launch -n {n} --ranks_per_node 6 train {options}"


def add_run(folder):
    (folder / "run").mkdir()
    (folder / "run/config.yaml").touch()


def test_only_the_resources_of_launch_may_change_once_a_run_has_started():
    values = yaml.safe_load(papers.FILES["dbench_lstm"].read_text())
    folder = begin(values | {"launch": OLD_LAUNCH})
    experiment = experiment_file.load(papers.FILES["dbench_lstm"])
    other = dataclasses.replace(experiment, launch=experiment.launch.replace("node 6", "node 4"))
    experiment_file.check_folder(other, folder)
    add_run(folder)
    with pytest.raises(ValueError, match="differs in launch"):
        experiment_file.check_folder(other, folder)
    experiment_file.check_folder(experiment, folder)
    experiment_file.save(experiment, folder)
    assert experiment_file.read_copy(folder).launch == values["launch"]


def test_a_folder_of_another_version_of_an_experiment_is_resumed_by_its_copy():
    values = yaml.safe_load(papers.FILES["dbench_lstm"].read_text()) | {"seeds": [1, 2, 3], "launch": OLD_LAUNCH}
    del values["learning_rates"], values["extend_rates"], values["options"]["lr"]
    folder = begin(values)
    add_run(folder)
    with pytest.raises(ValueError, match="use: hvd-gossip dbench runs/dbench_lstm/experiment.yaml$"):
        experiment_file.check_folder(experiment_file.read(papers.FILES["dbench_lstm"]), folder)
    experiment = experiment_file.read(folder / "experiment.yaml")
    experiment_file.check_folder(experiment, folder)
    assert experiment.launch == OLD_LAUNCH
    before = run_specs(experiment_file.read(Path("old.yaml")))
    assert [spec.folder for spec in run_specs(experiment)] == [spec.folder for spec in before]
    assert run_specs(experiment)[0].config().lr == before[0].config().lr
