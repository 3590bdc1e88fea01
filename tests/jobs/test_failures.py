"""An error on one rank ends the whole job, with that rank's traceback; nothing hangs."""

from __future__ import annotations

import json
import os
import signal
import sys
import time

import pytest
from harness import SCRIPTS, assert_same_run, finish, start


@pytest.mark.sampled(3, shift=1)
@pytest.mark.parametrize("algorithm", ["dpsgd", "allreduce", "adpsgd"])
def test_an_error_on_rank_2_at_step_5_ends_the_job(run, algorithm):
    job = run(4, SCRIPTS / "fails_in_a_step.py", algorithm)
    assert job.status != 0
    assert "Rank 2 of 4 failed; the job ends." in job.err
    assert "ArithmeticError: what went wrong at step 5" in job.err
    assert "Traceback (most recent call last)" in job.err


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("option", "message", "lines"),
    [("graph", "did you mean 'ring'?", 1), ("algorithm", "my algorithm needs another graph", 2)],
)
def test_of_a_mistake_rank_0_alone_tells_with_the_lines_of_the_user(run, option, message, lines):
    job = run(3, SCRIPTS / "mistake.py", option)
    assert job.status == 1
    assert [f"Rank {rank} of 3 failed" in job.err for rank in range(3)] == [True, False, False]
    assert job.err.count('mistake.py", line') == lines
    assert "hvd_gossip/torch" not in job.err and message in job.err


def test_an_error_in_a_thread_ends_the_job(run):
    job = run(2, SCRIPTS / "fails_in_a_thread.py")
    assert job.status != 0
    assert "ArithmeticError: in a thread" in job.err


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("status", "expected"), [(3, 3), ("no data on this rank", 1)])
def test_a_rank_that_leaves_with_an_error_ends_the_job(run, status, expected):
    job = run(4, SCRIPTS / "fails_in_a_step.py", "dpsgd", json.dumps(status))
    assert job.status == expected
    assert (
        f"Rank 2 of 4 exited with sys.exit({status!r}) while other ranks were still running; the job ends." in job.err
    )


def test_ranks_that_leave_one_after_the_other_are_no_failure(run):
    run(2, SCRIPTS / "slow_exit.py").check()


def test_the_null_communicator_is_refused_and_the_job_ends(run):
    job = run(2, SCRIPTS / "null_communicator.py")
    assert job.status != 0
    assert "ValueError: comm is the null communicator" in job.err


def test_a_rank_that_waits_long_names_the_missing_rank(run):
    job = run(2, SCRIPTS / "late_step.py", HVD_GOSSIP_STALL_CHECK_TIME_SECONDS="1").check()
    warning = "rank 0 has waited 1 s for rank 1 in round 1 of graph 'ring' (optimizer.step). Check that all ranks"
    assert job.err.count(warning) == 1


@pytest.mark.sampled(2)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_to_mpirun_ends_every_rank(number):
    process = start(2, sys.executable, SCRIPTS / "forever.py")
    pids = [int(process.stdout.readline()) for _ in range(2)]
    process.send_signal(number)
    job = finish(process)
    assert job.status != 0
    for pid in pids:
        for _ in range(100):
            if not alive(pid):
                break
            time.sleep(0.1)
        assert not alive(pid)


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_ranks_whose_mpi_sees_one_process_each_are_refused(run):
    """As under `horovodrun --gloo`, or with the mpirun of another MPI."""
    launched = {"HOROVOD_SIZE": "4", "HOROVOD_RANK": "1"}
    job = run(0, "-c", "import hvd_gossip.torch as hvd; hvd.init()", **launched)
    assert job.status != 0
    assert "The launcher started 4 processes (HOROVOD_SIZE=4), but MPI sees only 1" in job.err


CHECKPOINTS = ["--graph", "star", "--epochs", "2", "--checkpoint_every", "9"]


@pytest.fixture(scope="module")
def undisturbed(train, tmp_path_factory):
    """The folder of a run that nobody disturbs."""
    run = tmp_path_factory.mktemp("undisturbed") / "run"
    train(2, *CHECKPOINTS, "--run", run).check()
    return run


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ["rank_00001.pt", "manifest.json"])
def test_a_rank_killed_in_a_checkpoint_leaves_a_run_that_goes_on_as_if_undisturbed(
    run, train, undisturbed, tmp_path, name
):
    folder = tmp_path / "run"
    command = ["train", *CHECKPOINTS, "--run", str(folder)]
    assert run(2, SCRIPTS / "disturbed_write.py", "kill", name, 3, *command).status != 0
    # Those of later checkpoints within the epoch have other names when they are written after some minutes.
    (folder / "checkpoints" / "epoch_00000_step_00000001").mkdir()
    train(2, *CHECKPOINTS, "--run", folder).check()
    assert_same_run(folder, undisturbed)
    assert all((place / "manifest.json").exists() for place in (folder / "checkpoints").iterdir())


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", ["rank_00001.pt", "manifest.json", "about.json", "metrics.jsonl"])
def test_a_full_disk_ends_the_job_with_one_line_that_names_the_file(run, tmp_path, name):
    job = run(
        2, SCRIPTS / "disturbed_write.py", "full", name, 1, "train", "--epochs", "1", "--run", str(tmp_path / "run")
    )
    assert job.status == 2
    lines = [line for line in job.err.splitlines() if line.startswith("hvd-gossip: error: ")]
    assert len(lines) == 1 and "No space left on device" in lines[0] and name in lines[0], job.err
    assert "Traceback" not in job.err


def test_a_rank_that_stops_at_the_end_of_the_program_ends_the_job(run):
    assert run(2, SCRIPTS / "stops_at_the_end.py", HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS="2").status != 0
