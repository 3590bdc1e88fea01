"""The parallel test run itself: a failure on one rank is reported, and no failure hangs it."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest
from harness import ROOT, SCRIPTS


@pytest.fixture
def session(run, tmp_path):
    """Run made-up tests under the real conftest on two ranks."""

    def call(events: str):
        shutil.copy(ROOT / "tests" / "mpi" / "conftest.py", tmp_path)
        shutil.copy(SCRIPTS / "made_up_tests.py", tmp_path / "test_made_up.py")
        limits = {"HVD_GOSSIP_TEST_GRACE": "3", "HVD_GOSSIP_TEST_LIMIT": "6"}
        options = ["--color=no", "-p", "no:cacheprovider", "--timeout=30", "--timeout-method=thread"]
        return run(2, "-m", "pytest", *options, f"--rootdir={tmp_path}", tmp_path, EVENTS=events, **limits)

    return call


def test_a_failure_on_one_rank_is_reported_and_the_run_finishes(session):
    job = session("fail")
    assert job.status != 0
    assert "rank 1 of 2:" in job.out
    assert "the last rank knows why" in job.out
    assert "1 failed, 2 passed" in job.out


def test_a_failure_while_the_others_wait_in_a_collective_ends_the_run(session):
    job = session("fail barrier")
    assert job.status != 0
    assert "FAILED rank 1 of 2" in job.err
    assert "the last rank knows why" in job.err


def test_a_rank_that_hangs_ends_the_run(session):
    job = session("hang")
    assert job.status != 0
    assert "FAILED rank 0 of 2" in job.err
    assert "is done here, but not on every rank" in job.err


def test_a_hang_that_holds_the_gil_ends_the_run(run, tmp_path):
    for name in ("conftest.py", "case_selection.py"):
        shutil.copy(ROOT / "tests" / name, tmp_path)
    (tmp_path / "test_made_up.py").write_text("import ctypes\ndef test_stuck(): ctypes.PyDLL(None).pause()")
    job = run(0, "-m", "pytest", "--timeout=3", "--timeout-method=thread", f"--rootdir={tmp_path}", tmp_path)
    assert job.status == 1 and "in test_stuck" in job.err


def test_results_of_several_runs_are_added_up(tmp_path):
    import subprocess

    cases = '<testcase classname="a.test_b" name="test_c[1]" time="31"/>' * 2
    junit = (
        '<testsuites><testsuite tests="5" errors="0" failures="{}" skipped="1">' + cases + "</testsuite></testsuites>"
    )
    (tmp_path / "unit.xml").write_text(junit.format(0))
    (tmp_path / "mpi-n2.xml").write_text(junit.format(2))
    (tmp_path / "checks").write_text("lint 0 1\ntypes 1 2\nunit 0 125\nmpi-n2 1 4\nmpi-n4 9 5\n")
    command = [sys.executable, str(ROOT / "mpi_scripts" / "count_results.py"), str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stdout.splitlines()[-1] == "7 passed, 4 failed, 2 skipped"
    assert "2:05  unit\n" in done.stdout and "1:02  mpi-n2: test_b::test_c\n" in done.stdout
    assert Path(tmp_path / "checks").exists()
