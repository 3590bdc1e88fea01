"""A file of the user registers names for train, simulate and dbench. Dry runs and reports do not execute it."""

import shutil
import sys
from pathlib import Path

import pytest
import yaml

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import execute, experiment_file, outdated, runs
from hvd_gossip.dbench.experiment import to_arguments
from hvd_gossip.dbench.report import groups
from hvd_gossip.train import extension

EXTENSION = """
from pathlib import Path

from hvd_gossip.algorithms import ALGORITHMS, Algorithm
from hvd_gossip.graphs import GRAPHS


class Mine(Algorithm):
    name = "mine"

    def step(self, x, local, mixer, state):
        local.update()
        mixer.mix(x)
        return state


ALGORITHMS["mine"] = Mine
GRAPHS["circle"] = lambda n: [(i, (i + 1) % n) for i in range(n)]
Path("executed").touch()
"""
SMALL = {"epochs": 1, "data.fraction": 0.1}
OWN = {"algorithm": "mine", "graph": "circle"}


def forget():
    """Leave the names as a new process has them."""
    extension.TABLES["algorithm"].pop("mine", None)
    extension.TABLES["graph"].pop("circle", None)
    sys.modules.pop("own_names", None)
    Path("executed").unlink(missing_ok=True)


@pytest.fixture(autouse=True)
def beside_an_extension(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("own_names.py").write_text(EXTENSION)

    def run_here(experiment, spec, jobs):
        main(["simulate", "-n", str(spec.n), *to_arguments(spec.options)])
        return execute.LaunchedCommand(["true"], execute.log_path(spec))

    monkeypatch.setattr(execute, "start_run", run_here)
    yield
    forget()


def dbench(*words, **changes):
    values = {"folder": "runs", "extension": "own_names.py", "scales": [4], "seeds": [1], "options": SMALL}
    values["implementations"] = {"own": OWN, "ring": {"graph": "ring"}}
    Path("file.yaml").write_text(yaml.safe_dump(values | changes))
    main(["dbench", "file.yaml", *words])


def simulate(run):
    main(["simulate", "-n", "4", "--extension", "own_names.py", "--run", run, *to_arguments(SMALL | OWN)])


def edit():
    Path("own_names.py").write_text(EXTENSION + "EDITED = True")


@pytest.mark.slow
def test_an_experiment_trains_with_the_names_and_is_read_without_the_file():
    dbench()
    forget()
    (own, ring), left_out = runs.read_all([Path("runs")])
    assert (own.label, left_out) == ("mine, circle", [])
    assert own.records[0]["train_loss"] == pytest.approx(ring.records[0]["train_loss"])
    assert not Path("executed").exists()


@pytest.mark.slow
def test_a_dry_run_executes_only_the_extension_that_the_experiment_has_begun_with(capsys):
    dbench(extension=None, implementations={"ring": {"graph": "ring"}})
    dbench("--dry_run")
    assert "that would execute own_names.py" in capsys.readouterr().out
    assert not Path("executed").exists()
    dbench()
    forget()
    dbench("--dry_run", seeds=[1, 2])
    assert "# 2 runs take roughly" in capsys.readouterr().out


def files_of(pattern):
    return {path: path.read_bytes() for path in Path("runs").glob(pattern) if path.is_file()}


def revise():
    Path("own_names.py").write_text(EXTENSION.replace("mixer.mix(x)", "mixer.mix(x); mixer.mix(x)"))


def implementations_in(*folders):
    data = groups.load([Path(folder) for folder in folders])
    assert not any("has changed" in note for note in data.missing)
    return [(group.implementation, len(group.runs)) for group in data.groups]


@pytest.mark.slow
def test_a_revised_method_is_repeated_on_request_and_the_baseline_is_kept(capsys):
    dbench()
    before = files_of("**/*")
    revise()
    dbench("--dry_run")
    assert "#   runs/own-n4-s1\n" in capsys.readouterr().out
    with pytest.raises(SystemExit, match="2"):
        dbench()
    printed = capsys.readouterr()
    assert printed.out.splitlines()[1:] == ["  runs/own-n4-s1"] and "--repeat_outdated" in printed.err
    assert files_of("**/*") == before
    dbench("--repeat_outdated", seeds=[1, 2])
    for path, content in before.items():
        if path.parts[1].startswith("own"):
            assert Path("runs/outdated/1", *path.parts[1:]).read_bytes() == content
        elif path.parts[1].startswith("ring"):
            assert path.read_bytes() == content
    assert implementations_in("runs") == [("own", 2), ("ring", 2)]
    assert ("own (outdated 1)", 1) in implementations_in("runs", "runs/outdated/1")
    Path("runs/outdated/1/own-n4-s1").rename("runs/own-n4-s1-copy")
    assert len(groups.load([Path("runs")]).groups) == 3


@pytest.mark.slow
def test_an_interrupted_run_resumes_after_an_edit_of_code_that_it_does_not_use():
    changes = {"implementations": {"ring": {"graph": "ring"}}, "options": SMALL | {"epochs": 2}}
    dbench(**changes)
    shutil.rmtree("runs/ring-n4-s1/checkpoints/epoch_00002")
    records = Path("runs/ring-n4-s1/metrics.jsonl")
    records.write_text(records.read_text().splitlines(keepends=True)[0])
    revise()
    dbench(**changes)
    assert runs.is_finished(records.parent) and implementations_in("runs") == [("ring", 1)]


@pytest.mark.slow
def test_an_edit_while_the_experiment_runs_stops_it_before_versions_are_mixed(monkeypatch, capsys):
    start_run = execute.start_run

    def start_and_edit(*arguments):
        started = start_run(*arguments)
        revise()
        return started

    monkeypatch.setattr(execute, "start_run", start_and_edit)
    with pytest.raises(SystemExit, match="2"):
        dbench(seeds=[1, 2])
    assert "own_names.py has changed. Runs of own are outdated" in capsys.readouterr().err
    assert not Path("runs/own-n4-s2").exists()


@pytest.mark.slow
def test_a_folder_without_versions_keeps_its_baseline_and_all_runs_of_unedited_code():
    dbench()
    Path("runs/versions.json").unlink()
    assert outdated.find(experiment_file.read(Path("file.yaml"))) == []
    revise()
    assert [entry.implementation for entry in outdated.find(experiment_file.read(Path("file.yaml")))] == ["own"]


@pytest.mark.slow
def test_a_finished_run_is_refused_after_an_edit(capsys):
    simulate("runs/before")
    edit()
    with pytest.raises(SystemExit, match="2"):
        simulate("runs/before")
    assert "own_names.py has changed since it was trained" in capsys.readouterr().err
    simulate("runs/after")
    (sentence,) = runs.data_differences(runs.read_all([Path("runs")])[0])
    assert sentence.startswith("the extension own_names.py has changed between the runs")


@pytest.mark.parametrize(
    ("code", "changes", "message"),
    [
        ("", {"extension": "missing.py"}, "must be an existing file that ends in .py, but got 'missing.py'"),
        ("", {"options": {"extension": "own_names.py"}}, "set extension at the top level"),
        ("", {"implementations": {"a": {"algorithm": "mien"}}}, "did you mean 'mine'"),
        ("1 / 0", {}, "cannot be imported: ZeroDivisionError"),
        ("ALGORITHMS['dpsgd'] = Mine", {}, "replaces the built-in algorithm 'dpsgd'"),
    ],
)
def test_a_mistake_is_told_before_anything_runs(capsys, code, changes, message):
    Path("own_names.py").write_text(EXTENSION + code)
    with pytest.raises(SystemExit, match="2"):
        dbench(**changes)
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not Path("runs").exists()
