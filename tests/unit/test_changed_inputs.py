"""Results of other code or data are not passed off as current, and nothing else counts as a change."""

import json
import platform
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml

from hvd_gossip import tasks
from hvd_gossip.cli.main import main
from hvd_gossip.dbench import runs
from hvd_gossip.dbench.report import groups
from hvd_gossip.migrations.checksums import FORMAT
from hvd_gossip.tasks.base import LabeledSamples
from hvd_gossip.tasks.source_files import source_digests
from hvd_gossip.train.records.checksums import read_checksums
from hvd_gossip.train.records.data_record import edited_files

RELEASED = Path(__file__).parents[1] / "released"
TASK = """
import numpy as np, torch
from torch.utils.data import TensorDataset
from hvd_gossip.tasks import Recipe, Task

def read(path):
    table = torch.tensor(np.loadtxt(path)).float()
    return TensorDataset(table[:, :3], table[:, 3].long())

def task(folder):
    train, test = read(f"{folder}/train.txt"), read(f"{folder}/test.txt")
    return Task("t", train, test, {"linear": lambda: torch.nn.Linear(3, 3)}, "a table", recipe=Recipe(2, 8))
"""


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("own.py").write_text(TASK)
    Path("data").mkdir()
    for seed, name in enumerate(("train", "test")):
        x = np.random.default_rng(seed).normal(size=(64, 3))
        np.savetxt(f"data/{name}.txt", np.c_[x, x.argmax(1)])


def correct_a_label(name="train"):
    table = np.loadtxt(f"data/{name}.txt")
    table[41, 3] = (table[41, 3] + 1) % 3
    np.savetxt(f"data/{name}.txt", table)


def simulate(options=""):
    main(f"simulate -n 2 --task own.py --data.folder data --graph ring --run run {options}".split())


def refusal(capsys, command, *arguments):
    """Return the line with which a command fails, after checking that it has changed no file."""
    before = {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}
    capsys.readouterr()
    with pytest.raises(SystemExit, match="2"):
        command(*arguments)
    assert {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")} == before
    printed = capsys.readouterr()
    assert "already" not in printed.out
    [line] = printed.err.splitlines()
    return line


def notes(*folders):
    return runs.data_differences([runs.read(Path(folder)) for folder in folders])


@pytest.mark.parametrize(
    ("name", "options", "text"),
    [
        ("train", "", "the training data has changed"),
        ("test", "", "the test or validation data has changed"),
        ("train", "--keep_checkpoints 0", "the training data has changed"),
        ("train", "--data.validation 0.5", "data has changed"),
    ],
)
def test_a_finished_run_is_refused_with_other_data(capsys, name, options, text):
    simulate(options)
    correct_a_label(name)
    line = refusal(capsys, simulate, options)
    assert text in line and "--run" in line
    assert ("--init_from run" in line) == ("keep_checkpoints" not in options)


def test_a_built_in_task_without_a_digest_is_checked(capsys, monkeypatch):
    words = ["simulate", "-n=2", "--model=mlp", "--epochs=1", "--data.fraction=0.1", "--graph=ring", "--run=run"]
    main(words)
    task = tasks.load("digits")
    inputs, labels = task.test.__getitems__(list(range(len(task.test))))
    vars(task)["test"] = LabeledSamples(inputs, labels.flip(0))
    monkeypatch.setitem(tasks.TASKS, "digits", lambda folder: task)
    assert "the test or validation data has changed" in refusal(capsys, main, words)


def test_moved_data_and_other_replicas_are_no_change(capsys):
    simulate("--elastic true")
    Path("data").rename("moved")
    simulate("--elastic true --data.folder moved")
    assert "2 of 2 epochs are already done" in capsys.readouterr().out
    shutil.rmtree("run/checkpoints/epoch_00002")
    simulate("--elastic true --data.folder moved -n 3")
    assert notes("run", "run-part2") == []


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("options", "folder"), [("", "run"), ("-n 3", "run-part2")])
def test_an_unfinished_run_goes_on_and_its_records_say_so(options, folder):
    simulate("--elastic true")
    shutil.rmtree("run/checkpoints/epoch_00002")
    Path("own.py").write_text(TASK + "more = 1")
    with pytest.warns(UserWarning, match="own.py has changed since (the )?run was trained"):
        simulate(f"--elastic true {options}")
    simulate(f"--elastic true {options}")
    simulate(f"--init_from {folder} --keep_epochs true --epochs 3 --run longer")
    for name in (folder, "longer"):
        assert notes(name) == [f"{name}: own.py has changed during the run, after 1 of its epochs"]


def test_a_finished_elastic_run_gets_no_further_part_with_other_data(capsys):
    simulate("--elastic true")
    correct_a_label()
    assert "run is finished, but the training data has changed" in refusal(capsys, simulate, "--elastic true -n 3")


def test_a_new_run_may_start_from_a_model_of_other_data():
    simulate()
    correct_a_label()
    simulate("--init_from run --run next")
    assert notes("next") == []


def test_export_gives_no_score_for_other_data(capsys):
    simulate()
    correct_a_label("test")
    capsys.readouterr()
    main(["export", "run", "--out", "model.pt"])
    printed = capsys.readouterr().out
    assert "the test or validation data has changed" in printed and "accuracy" not in printed
    assert Path("model.pt").read_bytes() == Path("run/merged.pt").read_bytes()
    assert not Path("model.json").exists()


def test_a_report_keeps_runs_on_other_data_apart():
    simulate("--run all/a --seed 1")
    simulate("--run all/b --seed 2 -n 2")
    correct_a_label()
    simulate("--run all/c --seed 3")
    report = groups.load([Path("all")])
    assert [(group.implementation[-8:], len(group.runs)) for group in report.groups] == [
        ("(data 1)", 2),
        ("(data 2)", 1),
    ]
    assert any("trained on different data" in note for note in report.missing)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("words", [[], ["--dry_run"]])
@pytest.mark.parametrize("changed", ["own.py", "the training data"])
def test_a_finished_experiment_is_refused(capsys, words, changed):
    options = {"task": "own.py", "epochs": 2, "data": {"folder": "data"}}
    values = {"folder": "all", "implementations": {"a": {"graph": "ring"}}, "scales": [2], "seeds": [1]}
    Path("e.yaml").write_text(yaml.safe_dump(values | {"options": options}))
    simulate("--run all/a-n2-s1")
    simulate("--run all/a-n2-s1-lr0.1-tuning --data.validation 0.1")
    main(["dbench", "e.yaml", *words])
    assert "finished" in capsys.readouterr().out
    if changed == "own.py":
        Path("own.py").write_text(TASK + "more = 1")
    else:
        correct_a_label()
    assert f"{changed} has changed since all/a-n2-s1 was trained" in refusal(capsys, main, ["dbench", "e.yaml", *words])


def test_a_generator_of_the_dataset_draws_as_if_nothing_had_been_read(monkeypatch):
    noisy = """
own = np.random.default_rng(0)
class TensorDataset(TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + own.random(), y
"""
    Path("own.py").write_text(TASK + noisy)
    with pytest.warns(UserWarning, match="generator .* of its own"):
        simulate()
        simulate()
        monkeypatch.setattr("hvd_gossip.tasks.fingerprints.MAX_ROUNDS", 0)
        simulate("--run unread")
    torch.testing.assert_close(torch.load("run/merged.pt"), torch.load("unread/merged.pt"), rtol=0, atol=0)


# Checksums of code, and stored ones


def checksum(code):
    Path("code.py").write_text(code, encoding="utf-8")
    return source_digests(Path("code.py"))["code.py"]


def test_the_checksum_of_code_is_the_same_in_every_version_of_python():
    code = (RELEASED / "checksums_2/syntax.txt").read_text(encoding="utf-8")
    assert checksum(code) == "fcac849fd6b6b3289603ff4675f31130"


def test_only_the_meaning_of_code_counts():
    assert checksum("async def f():\n 'Text.'\n return (u'a' f'{x}' 'b')") == checksum(
        'async def f(): return f"a{ x }b"'
    )
    values = "1 1.0 True '1' b'1' None ... x f'{x}' f'{x!r}' f'{x:1}' f'1{x}' f'{x}1' x[1:] x[:1] [[x],x] [[x,x]] (x,x)"
    assert len({checksum(f"a = {value}") for value in values.split()}) == len(values.split())


def enter(monkeypatch, name):
    monkeypatch.chdir(shutil.copytree(RELEASED / name, "stored"))


def change_about(run, change):
    path = Path(run, "about.json")
    about = json.loads(path.read_text())
    change(about)
    path.write_text(json.dumps(about))


def test_a_stored_run_of_the_present_format_is_current(capsys, monkeypatch):
    enter(monkeypatch, f"checksums_{FORMAT}")
    main(["simulate", "--config=run/config.yaml"])
    assert "already done" in capsys.readouterr().out
    assert read_checksums(Path("run")).sets.keys() == {"train", "test"}


@pytest.mark.parametrize(
    ("entries", "message"), [({"format": FORMAT + 1}, "from a newer release"), ({"sets": {"train": 1}}, "is damaged")]
)
def test_checksums_that_cannot_be_read_get_one_line(capsys, entries, message):
    simulate()
    change_about("run", lambda about: about["checksums"].update(entries))
    assert message in refusal(capsys, simulate)


@pytest.mark.parametrize("python", ["3.11.7", "3.99.0"])
def test_checksums_of_format_1_tell_an_edit_only_under_their_own_python(monkeypatch, python):
    enter(monkeypatch, "stored_a1960bc")
    change_about("default", lambda about: about["versions"].update(python=python))
    assert edited_files(Path("default"), source_digests(Path("small.py"))) == []
    Path("small.py").write_text(Path("small.py").read_text() + "more = 1")
    expected = ["small.py"] if python == platform.python_version() else []
    assert edited_files(Path("default"), source_digests(Path("small.py"))) == expected


def test_a_run_of_format_1_is_comparable_with_new_ones_and_gets_fingerprints_when_it_resumes(monkeypatch):
    enter(monkeypatch, "stored_format_3")
    main(["simulate", "--config=simulated/config.yaml"])
    assert read_checksums(Path("simulated")).sets.keys() == {"train", "test"}
    assert notes("ranks", "simulated") == []
    change_about("ranks", lambda about: about["task"].update(later_files={"stateful.py": "0"}))
    assert notes("ranks") == ["ranks: its task file has changed during the run"]
