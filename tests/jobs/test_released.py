"""Runs on ranks that earlier releases have left unfinished go on by the same command."""

import json
import shutil
import zlib

import pytest
import torch
from harness import ROOT, SCRIPTS, records

from hvd_gossip.tasks.python_topics import read_topics

needs_the_stored_text = pytest.mark.skipif(
    zlib.crc32("".join(read_topics("characters")).encode()) != 3328411364,
    reason="the run was trained on the help topics of Python 3.11.7, and this Python has other ones",
)
RENAMED = [SCRIPTS / "with_renamed_gossip.py"]


def exhaustive(commit, *names):
    return [pytest.param(commit, name, marks=pytest.mark.exhaustive) for name in names]


def upgraded(options):
    """Return the options of a stored run after the changelog's upgrade step."""
    options = options.replace("adaptive_groups:bits=auto,delay=true", "gossip:delay=true --compression int4")
    return options.replace("adaptive_groups", "gossip").split()


@pytest.mark.parametrize(
    ("release", "name"),
    [
        *exhaustive("0c97a42", "dpsgd"),
        ("0c97a42", "gradient_tracking"),
        *exhaustive("502d5da", "dpsgd", "gradient_tracking"),
        ("502d5da", "adpsgd"),
        pytest.param("d3c5e6e", "characters", marks=needs_the_stored_text),
        ("d3c5e6e", "diloco"),
    ],
)
def test_a_stored_run_ends_as_in_its_release(train, tmp_path, monkeypatch, release, name):
    folder = shutil.copytree(ROOT / f"tests/released/stored_{release}", tmp_path / release)
    monkeypatch.chdir(folder)
    expected = json.loads((folder / "expected.json").read_text())["runs"][name]
    job = train(expected["ranks"], *expected["options"].split(), "--run", name).check()
    assert "2 of 3 epochs are already done" in job.out
    *kept, last = records(folder / name)
    assert all(old.items() <= new.items() for old, new in zip(expected["stored_records"], kept, strict=True))
    tolerance = 0.01 if expected.get("resumed_is_exact", True) else 0.05
    for entry in ("epoch", "step", "train_loss", "loss", last["metric"]):
        assert last[entry] == pytest.approx(expected["resumed_last_record"][entry], abs=tolerance)
    assert "gain" not in last


def test_a_script_continues_its_stored_states_with_the_previous_default(run):
    folder = ROOT / "tests/released/stored_d3c5e6e"
    expected = json.loads((folder / "expected.json").read_text())["script"]["after_3_more_steps"]
    job = run(2, folder / "script.py", folder / "script").check()
    for found, then in zip(json.loads(job.out), expected, strict=True):
        assert found["parameters"] == pytest.approx(then["parameters"], abs=1e-6)
    assert "hvd_gossip: algorithm dpsgd on graph exponential" in job.err and "'dpsgd:gain=true'" in job.err


@pytest.mark.parametrize(
    ("commit", "name"),
    [
        # Without --exhaustive, each release is represented by a different kind of run.
        ("2d6ca6c", "default"),
        ("095e0aa", "adamw_delayed"),
        ("9260c89", "int4"),
        ("675540c", "augmented"),
        ("6e1bc32", "stale"),
        ("a1960bc", "corrected"),
        ("5ac94a4", "own_recipe"),
        ("c45bc30", "default"),
        ("c45bc30", "ada_adamw"),
        ("d614eed", "adamw_delayed"),
        ("d614eed", "clipped"),
        *exhaustive("2d6ca6c", "adamw_delayed"),
        *exhaustive("095e0aa", "default"),
        *exhaustive("9260c89", "default", "adamw_delayed"),
        *exhaustive("675540c", "default", "adamw_delayed", "int4"),
        *exhaustive("6e1bc32", "scaled_ada", "default", "adamw_delayed"),
        *exhaustive("a1960bc", "default", "fresh"),
        *exhaustive(
            "5ac94a4", "default", "clipped", "scaled_ada", "ada_adamw", "adamw_delayed", "mean", "fresh", "corrected"
        ),
        *exhaustive(
            "c45bc30", "adamw_delayed", "skewed", "clipped", "scaled_ada", "own_recipe", "mean", "fresh", "corrected"
        ),
        *exhaustive(
            "d614eed", "default", "skewed", "ada_adamw", "scaled_ada", "own_recipe", "mean", "fresh", "corrected"
        ),
    ],
)
def test_a_stored_run_of_the_default_goes_on_in_the_middle_of_its_epoch(train, tmp_path, monkeypatch, commit, name):
    folder = shutil.copytree(ROOT / f"tests/released/stored_{commit}", tmp_path / "stored")
    monkeypatch.chdir(folder)
    expected = json.loads((folder / "expected.json").read_text())["runs"][name]
    stored = records(folder / name)
    job = train(4, *upgraded(expected["options"]), "--run", name).check()
    assert f"{len(stored)} of 6 epochs are already done, and" in job.out
    resumed = records(folder / name)
    assert resumed[: len(stored)] == stored
    # Other processors round differently.
    entries = ["epoch", "step", "train_loss", "loss"]
    # With 4 bits, a different last bit changes the rounding of later steps, and the class of a few test samples.
    if name != "int4" and (commit, name) != ("c45bc30", "adamw_delayed"):
        entries.append("accuracy")
    # Other random numbers in the user's augmentation would stay within the usual tolerance.
    tolerance = 1e-4 if name == "augmented" else 0.01
    for entry in entries:
        assert resumed[-1][entry] == pytest.approx(expected["resumed_last_record"][entry], abs=tolerance), entry


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", ["clipped", "scaled_ada", "ada_adamw", "adamw_delayed"])
def test_a_stored_run_of_a_corrected_method_keeps_its_options_and_learns(train, tmp_path, monkeypatch, name):
    """Clipping and Adam now take allreduce's step sizes, so the steps after the checkpoint may differ."""
    folder = shutil.copytree(ROOT / "tests/released/stored_a1960bc", tmp_path / "stored")
    monkeypatch.chdir(folder)
    expected = json.loads((folder / "expected.json").read_text())["runs"][name]
    stored = records(folder / name)
    options = (folder / name / "config.yaml").read_text()
    job = train(4, *upgraded(expected["options"]), "--run", name).check()
    assert "2 of 6 epochs are already done, and" in job.out
    assert (folder / name / "config.yaml").read_text() == options
    resumed = records(folder / name)
    assert resumed[:2] == stored
    assert resumed[2]["train_loss"] < stored[-1]["train_loss"]
    then = expected["resumed_last_record"]
    for entry in ("epoch", "step", "lr"):
        assert resumed[-1][entry] == pytest.approx(then[entry]), entry
    assert resumed[-1]["loss"] < 1.05 * then["loss"]


@pytest.mark.parametrize(
    "commit", ["095e0aa", "9260c89", "675540c", "6e1bc32", "a1960bc", "5ac94a4", "c45bc30", "d614eed"]
)
def test_stored_runs_are_reported(cli, tmp_path, commit):
    folder = shutil.copytree(ROOT / f"tests/released/stored_{commit}", tmp_path / "stored")
    expected = json.loads((folder / "expected.json").read_text())["runs"]
    # These runs have other tasks.
    expected.pop("scaled_ada", None)
    expected.pop("own_recipe", None)
    shown = cli(0, "report", *(folder / name for name in expected)).check().out
    for name, run in expected.items():
        # Later expectations do not repeat the last stored record.
        last = run.get("last_stored_record") or records(folder / name)[-1]
        assert f"{100 * last['accuracy']:.2f}" in shown, shown


def test_ranks_continue_a_run_of_format_3_with_its_attributes(train, tmp_path, monkeypatch):
    monkeypatch.chdir(folder := shutil.copytree(ROOT / "tests/released/stored_format_3", tmp_path / "stored"))
    train(2, "--config", "ranks/config.yaml").check()
    expected = json.loads((folder / "expected.json").read_text())["ranks"]
    assert records(folder / "ranks")[-1]["loss"] == pytest.approx(expected, abs=1e-5)


def check_stored_script(run, commit, tolerance, name="script"):
    folder = ROOT / f"tests/released/stored_{commit}"
    expected = json.loads((folder / "expected.json").read_text())[name]
    job = run(4, folder / f"{name}.py", folder / name).check()
    for found, then in zip(json.loads(job.out), expected, strict=True):
        assert found["losses"] == pytest.approx(then["losses"], abs=tolerance)
        assert found["parameters"] == pytest.approx(then["parameters"], abs=tolerance)
    return json.loads(job.out), expected


@pytest.mark.parametrize(
    ("commit", "name"),
    [
        ("5ac94a4", "few_bits"),
        # The MPI tests load these states too.
        *(case for commit in ("a1960bc", "675540c", "9260c89", "095e0aa") for case in exhaustive(commit, "few_bits")),
        *((commit, "script") for commit in ("2d6ca6c", "095e0aa", "ac6d12b", "1c7ae52", "few_bits", "few_bits_3")),
    ],
)
def test_a_script_continues_from_the_mean_of_its_replicas_of_adaptive_groups(run, commit, name):
    folder = ROOT / f"tests/released/stored_{commit}"
    expected = json.loads((folder / "expected.json").read_text())[name]
    found = json.loads(run(4, *RENAMED, folder / f"{name}.py", folder / name).check().out)
    assert [rank["losses"][0] for rank in found] == pytest.approx([rank["losses"][0] for rank in expected], abs=1e-6)
    assert all(rank["parameters"] == found[0]["parameters"] for rank in found)
    # The three steps have about the length and the direction that they had in that release.
    replicas = [torch.load(folder / name / f"model_{rank}.pt").values() for rank in range(4)]
    start = torch.stack([torch.cat([tensor.flatten() for tensor in replica]) for replica in replicas]).mean(0)
    then = torch.tensor([rank["parameters"] for rank in expected]).mean(0)
    moved = torch.tensor(found[0]["parameters"]) - start
    assert torch.cosine_similarity(moved, then - start, dim=0) > 0.7
    assert 0.5 < moved.norm() / (then - start).norm() < 2


@pytest.mark.parametrize("number", [1, 2])
def test_a_script_continues_its_late_steps_exactly(run, number):
    folder = ROOT / f"tests/released/stored_gossip_{number}"
    expected = json.loads((folder / "expected.json").read_text())["script"]
    for found, then in zip(
        json.loads(run(2, folder / "script.py", folder / "script").check().out), expected, strict=True
    ):
        assert found["losses"] + found["parameters"] == pytest.approx(then["losses"] + then["parameters"], abs=2e-6)


@pytest.mark.parametrize("number", [1, 2])
def test_a_simulation_continues_its_late_steps_exactly(cli, tmp_path, monkeypatch, number):
    monkeypatch.chdir(folder := shutil.copytree(ROOT / f"tests/released/stored_gossip_{number}", tmp_path / "stored"))
    expected = json.loads((folder / "expected.json").read_text())
    options = expected["options"].replace("--progress none", "").split()
    assert "63 steps" in cli(0, "simulate", "-n", 2, *options, "--run", "simulated").check().out
    [record] = records(folder / "simulated")
    assert {name: record[name] for name in expected["simulated"]} == pytest.approx(expected["simulated"], abs=1e-3)


def test_a_script_continues_its_stored_4_bit_means_exactly(run):
    folder = ROOT / "tests/released/stored_int4"
    expected = json.loads((folder / "expected.json").read_text())["script"]
    assert json.loads(run(4, folder / "script.py", folder / "script").check().out) == expected


def check_sharded_script(run, commit, tolerance):
    folder = ROOT / f"tests/released/stored_{commit}"
    expected = json.loads((folder / "expected.json").read_text())["sharded"]
    job = run(4, folder / "sharded.py", folder / "sharded").check()
    assert json.loads(job.out) == [pytest.approx(losses, abs=tolerance) for losses in expected]
    return json.loads(job.out), expected


@pytest.mark.parametrize("commit", ["2d6ca6c", "095e0aa"])
def test_a_sharded_script_continues_from_the_mean_of_its_replicas_of_adaptive_groups(run, commit):
    for found, then in zip(*check_sharded_script(run, commit, 0.05), strict=True):
        assert found[0] == pytest.approx(then[0], abs=1e-6)


# The 4-bit mean of 9260c89 had no error bound, so only the first loss after resuming is the same.

UNBOUNDED = ROOT / "tests/released/stored_9260c89"


def test_a_script_continues_4_bit_means_without_a_bound(run):
    for found, then in zip(*check_stored_script(run, "9260c89", 0.01), strict=True):
        assert found["losses"][0] == pytest.approx(then["losses"][0], abs=1e-6)


def test_a_sharded_script_continues_4_bit_means_without_a_bound(run):
    for found, then in zip(*check_sharded_script(run, "9260c89", 0.01), strict=True):
        assert found[0] == pytest.approx(then[0], abs=1e-6)


def test_the_hook_continues_4_bit_means_without_a_bound(torchrun):
    expected = json.loads((UNBOUNDED / "expected.json").read_text())["hook"]
    job = torchrun(2, UNBOUNDED / "hook.py", UNBOUNDED / "hook").check()
    assert "learned anew" not in job.err
    assert json.loads(job.out)[0] == pytest.approx(expected[0], abs=1e-6)
    assert json.loads(job.out) == pytest.approx(expected, abs=0.002)


@pytest.mark.parametrize(
    ("commit", "tolerance"),
    [("9260c89", 0.01), ("675540c", 1e-4), ("a1960bc", 1e-4), ("5ac94a4", 1e-4), ("c45bc30", 1e-4), ("d614eed", 1e-4)],
)
def test_an_elastic_job_continues_its_stored_commit(cli, python, tmp_path, commit, tolerance):
    stored = ROOT / f"tests/released/stored_{commit}"
    expected = json.loads((stored / "expected.json").read_text())["elastic"]
    commits = shutil.copytree(stored / "commits", tmp_path / "commits")
    for path in (commits, *commits.iterdir()):
        path.chmod(0o700)
    options = ["-np", 2, "--min-np", 2, "--host-discovery-script", "echo localhost:2", "--commit-folder", commits]
    job = cli(0, "launch", *options, *python, stored / "elastic.py").check()
    assert json.loads(job.out)["12"] == pytest.approx(expected["12"], abs=1e-6)
    assert json.loads(job.out) == pytest.approx(expected, abs=tolerance)


def test_an_elastic_job_continues_commits_of_format_2(cli, python, tmp_path):
    stored = UNBOUNDED.with_name("elastic_format_2")
    commits = shutil.copytree(stored / "commits", tmp_path / "commits")
    commits.chmod(0o700)
    job = cli(0, "launch", "--min-np", 2, "--commit-folder", commits, *python, stored / "script.py").check()
    assert job.out.splitlines() == ["2.0 []", "5.0 [5, 6]"]


def test_a_script_continues_its_states_with_an_error_bound(run):
    check_stored_script(run, "675540c", 1e-4)


def test_a_script_continues_the_4_bit_mean_of_release_0_6(run):
    check_stored_script(run, "a1960bc", 1e-4)


@pytest.mark.parametrize("name", ["script", "ring"])
def test_a_script_continues_its_states_of_release_0_7(run, name):
    # With the momentum correction, which a new optimizer on a ring gets, the parameters would differ by more.
    check_stored_script(run, "5ac94a4", 2e-6, name)


@pytest.mark.parametrize("commit", ["c45bc30", "d614eed"])
@pytest.mark.parametrize("name", ["script", "late", "ring"])
def test_a_script_continues_its_states_of_releases_0_8_and_0_9(run, name, commit):
    check_stored_script(run, commit, 2e-6, name)


def test_a_sharded_script_continues_4_bit_means_with_an_error_bound(run):
    check_sharded_script(run, "675540c", 1e-4)


@pytest.mark.parametrize("commit", ["675540c", "a1960bc", "5ac94a4", "c45bc30", "d614eed"])
def test_the_hook_continues_4_bit_means_with_an_error_bound(torchrun, commit):
    folder = ROOT / f"tests/released/stored_{commit}"
    expected = json.loads((folder / "expected.json").read_text())["hook"]
    job = torchrun(2, folder / "hook.py", folder / "hook").check()
    assert json.loads(job.out) == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize("commit", ["675540c", "a1960bc", "5ac94a4", "c45bc30", "d614eed"])
def test_a_balanced_loader_continues_its_stored_epoch(run, commit):
    folder = ROOT / f"tests/released/stored_{commit}"
    expected = json.loads((folder / "expected.json").read_text())["loader"]
    assert json.loads(run(4, folder / "loader.py", folder / "loader").check().out) == expected
