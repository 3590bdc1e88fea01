"""An edit of an extension or of an implementation outdates the runs that depend on it, and no others."""

import shutil
from pathlib import Path

import pytest
import yaml
from run_folders import write_run

from hvd_gossip.algorithms import ALGORITHMS
from hvd_gossip.dbench import execute, experiment_file, outdated, versions
from hvd_gossip.dbench.experiment import run_specs
from hvd_gossip.dbench.used_code import used_code
from hvd_gossip.tasks.source_files import source_digests

STORED = Path(__file__).parents[1] / "released" / f"versions_{versions.FORMAT}"
MAIN = '''
import torch
import other
from helpers import clip
from hvd_gossip import graphs
from hvd_gossip.algorithms import ALGORITHMS, Algorithm

RADIUS = 1
State = tuple

class Lazy(Algorithm):
    """Lazy."""
    gamma = 2

class Clipped(Lazy):
    def step(self):
        return clip(RADIUS, State)

def chords(n):
    return 3

ALGORITHMS["lazy"] = Lazy
ALGORITHMS["clipped"] = Clipped
graphs.GRAPHS["chords"] = chords
graphs.GRAPHS["nested"] = lambda n: graphs.schedule("chords:k=2", n)
if __name__ == "__main__":
    print(Lazy, 4)
# end
'''
FILES = {
    "main.py": MAIN,
    "helpers.py": "def clip():\n    return inner()\ndef inner():\n    return 5\ndef unused():\n    return 6\n",
    "other.py": "from hvd_gossip.algorithms import ALGORITHMS\nState = list\nALGORITHMS['other'] = lambda: State\n",
}
OWN = {"lazy", "clipped:tau=1", "other", "chords", "nested", "periodic_gossip:base=(lazy:gamma=1)"}
LAZY = {"lazy", "clipped:tau=1", "periodic_gossip:base=(lazy:gamma=1)"}


def checksums(folder, files, specs):
    for name, text in files.items():
        (folder / name).write_text(text)
    path = folder.resolve() / "main.py"
    return {spec: used_code(path, source_digests(path), [spec]) for spec in specs}


@pytest.mark.parametrize(
    ("old", "new", "affected"),
    [
        ("RADIUS = 1", "RADIUS = 2", {"clipped:tau=1"}),
        ("gamma = 2", "gamma = 3", LAZY),
        ("return 3", "return 4", {"chords", "nested"}),
        ("return 5", "return 6", {"clipped:tau=1"}),
        ("State = list", "State = dict", {"other"}),
        ('["clipped"] = Clipped', '["clipped"] = Lazy', {"clipped:tau=1"}),
        ("return 6", "return 7", set()),
        ('"""Lazy."""', '"""Unlike clipped and other"""', set()),
        ("print(Lazy, 4)", "print(Lazy, 5)", set()),
        ("ALGORITHMS, Algorithm", "ALGORITHMS, Algorithm, Capabilities", set()),
        ("# end", "class New(Lazy): ...\nALGORITHMS['new'] = New", set()),
        ("# end", "Lazy.gamma = 3", OWN),
        ("# end", "for name in 'ab':\n    ALGORITHMS[name] = Lazy", OWN),
        ("# end", "torch.set_default_dtype(torch.float64)", OWN | {"ring"}),
        ("# end", "if RADIUS:\n    torch.backends.cudnn.benchmark = True", OWN | {"ring"}),
    ],
)
def test_an_edit_affects_the_methods_that_use_the_code(tmp_path, old, new, affected):
    before = checksums(tmp_path, FILES, OWN | {"ring"})
    after = checksums(tmp_path, {name: text.replace(old, new) for name, text in FILES.items()}, before)
    assert {spec for spec in before if before[spec] != after[spec]} == affected


def test_a_name_that_is_registered_by_a_decorator_depends_on_all_code(tmp_path, monkeypatch):
    monkeypatch.setitem(ALGORITHMS, "computed", None)
    code = "def register(kind):\n    ALGORITHMS[kind.name] = kind\n@register\nclass Computed:\n    gamma = %d"
    before, after = (checksums(tmp_path, {"main.py": code % gamma}, ["computed", "dpsgd"]) for gamma in (1, 2))
    assert before["computed"] != after["computed"] and before["dpsgd"] == after["dpsgd"]


def test_stored_versions_still_describe_their_extension():
    path = (STORED / "extension.py").resolve()
    files = source_digests(path)
    expected = versions.Version(used_code(path, files, ["circle"]), [versions.checksum_of(files)])
    assert versions.read(STORED)["own"] == expected


@pytest.mark.parametrize(("text", "message"), [('{"format": 2}', "newer release"), ("[", "damaged"), ("1", "damaged")])
def test_versions_that_cannot_be_read_get_one_line(tmp_path, text, message):
    (tmp_path / "versions.json").write_text(text)
    with pytest.raises(ValueError, match=message):
        versions.read(tmp_path)


# Edits of the experiment's file


@pytest.fixture
def begin(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def begin(first=(), second=(), repeats=False, **changes):
        implementations = {"a": {"graph": "ring", **dict(first)}, "a-b": {"graph": "star", **dict(second)}}
        values = {"folder": "runs", "scales": [4], "seeds": [1], "options": {"epochs": 2}}
        Path("file.yaml").write_text(yaml.safe_dump(values | {"implementations": implementations} | changes))
        experiment = experiment_file.read(Path("file.yaml"))
        execute.lock(experiment, experiment.path, repeats_outdated=repeats).close()
        return experiment

    return begin


def names_in(folder):
    return sorted(path.name for path in Path(folder).glob("a*"))


def test_each_revision_of_the_options_gets_a_folder(begin, capsys):
    for spec in run_specs(begin(scales=[4, 8])):
        write_run(spec.folder)
    Path("runs/a-n4-s1.log").touch()
    begin({"label": "Ring", "keep_checkpoints": 0})
    with pytest.raises(ValueError, match="Runs of a are outdated"):
        begin({"graph": "complete"})
    assert (
        "a has 2 outdated runs, because its options have changed (graph: ring, now complete)" in capsys.readouterr().out
    )
    write_run(run_specs(begin({"graph": "complete"}, repeats=True))[0].folder)
    assert names_in("runs/outdated/1") == ["a-n4-s1", "a-n4-s1.log", "a-n8-s1"]
    assert experiment_file.read_copy(Path("runs/outdated/1")).implementations["a"]["graph"] == "ring"
    begin(repeats=True)
    assert names_in("runs/outdated/2") == ["a-n4-s1"]
    assert names_in("runs") == ["a-b-n4-s1", "a-b-n8-s1"]


def test_runs_without_any_result_make_way_unasked(begin):
    write_run(run_specs(begin())[0].folder, (), epochs=2)
    begin({"graph": "complete"})
    assert names_in("runs") == [] and names_in("runs/outdated/1") == ["a-n4-s1"]


def test_a_repeated_implementation_does_not_inherit_the_algorithm_of_its_old_runs(begin):
    write_run(run_specs(begin({"algorithm": "dpsgd"}))[0].folder, algorithm="dpsgd")
    assert "algorithm" not in run_specs(begin(repeats=True))[0].options


@pytest.mark.parametrize(("edited", "expected"), [("first", "a, a-b"), ("second", "a-b")])
def test_all_depend_on_the_implementation_that_sets_the_budget(begin, edited, expected):
    for spec in run_specs(begin(equal_steps=True)):
        write_run(spec.folder)
    with pytest.raises(ValueError, match=f"Runs of {expected} are outdated"):
        begin(**{edited: {"data": {"batch_size": 4}}}, equal_steps=True)


@pytest.mark.parametrize(("release", "file"), [("stored_0c97a42", "plan.yaml"), ("stored_d3c5e6e", "experiment.yaml")])
def test_no_run_of_an_earlier_release_is_outdated(tmp_path, monkeypatch, release, file):
    ignored = shutil.ignore_patterns("checkpoints", "norms", "tensorboard")
    monkeypatch.chdir(shutil.copytree(STORED.parent / release, tmp_path / "stored", ignore=ignored))
    experiment = experiment_file.read(Path(file))
    assert list(experiment.path.glob("*/config.yaml")) and outdated.find(experiment) == []
