"""Jobs continue what earlier releases have stored, one for each format. `tests/mpi/test_released.py` has the others."""

import json
import shutil

import pytest
from stored_runs import RELEASED, check_resumed, copy_of, expectations, options_of, records_of


@pytest.mark.parametrize(
    ("release", "name"),
    [("0c97a42", "gradient_tracking"), ("502d5da", "adpsgd"), ("5ac94a4", "own_recipe"), ("d614eed", "adamw_delayed")],
    ids=["format 1", "format 2", "format 4", "format 5"],
)
def test_a_stored_run_goes_on_by_the_same_command(train, tmp_path, monkeypatch, release, name):
    monkeypatch.chdir(folder := copy_of(release, tmp_path))
    job = train(expectations(release)["runs"][name].get("ranks", 4), *options_of(release, name)).check()
    check_resumed(release, folder / name, job.out)


def test_ranks_continue_a_run_of_format_3_with_its_attributes(train, tmp_path, monkeypatch):
    monkeypatch.chdir(folder := copy_of("format_3", tmp_path))
    train(2, "--config", "ranks/config.yaml").check()
    assert records_of(folder / "ranks")[-1]["loss"] == pytest.approx(expectations("format_3")["ranks"], abs=1e-5)


def test_a_script_continues_its_stored_states_with_the_previous_default(run):
    folder = RELEASED / "stored_d3c5e6e"
    job = run(2, folder / "script.py", folder / "script").check()
    for found, then in zip(json.loads(job.out), expectations("d3c5e6e")["script"]["after_3_more_steps"], strict=True):
        assert found["parameters"] == pytest.approx(then["parameters"], abs=1e-6)
    assert "hvd_gossip: algorithm dpsgd on graph exponential" in job.err and "'dpsgd:gain=true'" in job.err


def test_the_hook_continues_under_torchrun(torchrun):
    folder = RELEASED / "stored_d614eed"
    job = torchrun(2, folder / "hook.py", folder / "hook").check()
    assert json.loads(job.out) == pytest.approx(expectations("d614eed")["hook"], abs=1e-4)


@pytest.mark.parametrize(
    ("release", "tolerance"),
    [
        ("9260c89", 0.01),
        ("d614eed", 1e-4),
        # These have the same format as the last one.
        *(
            pytest.param(name, 1e-4, marks=pytest.mark.exhaustive)
            for name in ("675540c", "a1960bc", "5ac94a4", "c45bc30")
        ),
    ],
)
def test_an_elastic_job_continues_its_stored_commit(cli, python, tmp_path, release, tolerance):
    stored = RELEASED / f"stored_{release}"
    expected = expectations(release)["elastic"]
    commits = shutil.copytree(stored / "commits", tmp_path / "commits")
    for path in (commits, *commits.iterdir()):
        path.chmod(0o700)
    options = ["-np", 2, "--min-np", 2, "--host-discovery-script", "echo localhost:2", "--commit-folder", commits]
    job = cli(0, "launch", *options, *python, stored / "elastic.py").check()
    assert json.loads(job.out)["12"] == pytest.approx(expected["12"], abs=1e-6)
    assert json.loads(job.out) == pytest.approx(expected, abs=tolerance)


def test_an_elastic_job_continues_commits_of_format_2(cli, python, tmp_path):
    stored = RELEASED / "elastic_format_2"
    commits = shutil.copytree(stored / "commits", tmp_path / "commits")
    commits.chmod(0o700)
    job = cli(0, "launch", "--min-np", 2, "--commit-folder", commits, *python, stored / "script.py").check()
    assert job.out.splitlines() == ["2.0 []", "5.0 [5, 6]"]
