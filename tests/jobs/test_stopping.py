"""Jobs that stop on Ctrl-C or another signal without losing their progress."""

import os
import re
import signal
import subprocess
from pathlib import Path

import psutil
import pytest
from harness import LIMIT, SCRIPTS, finish, restore_signals, start
from nodes import wait_for


def launch(*words, cwd=None):
    """Start `hvd-gossip launch` in a process group of its own, as a shell does."""
    options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "cwd": cwd}
    command = ["hvd-gossip", "launch", *map(str, words)]
    return subprocess.Popen(command, **options, text=True, start_new_session=True, preexec_fn=restore_signals)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("options", [(), ("--max_restarts", "1")], ids=str)
def test_ctrl_c_lets_the_ranks_of_launch_save(python, tmp_path, options):
    process = launch("-n", "2", *options, *python, SCRIPTS / "stoppable_training.py", tmp_path, "0.2")
    wait_for((tmp_path / "training").exists, "the job does not train", LIMIT)
    os.killpg(process.pid, signal.SIGINT)
    job = finish(process)
    assert job.status == 130, job.text
    assert sorted(path.name for path in tmp_path.glob("*.pt")) == ["checkpoint0.pt", "checkpoint1.pt"]


@pytest.mark.parametrize("second", [signal.SIGINT, signal.SIGKILL], ids=["ctrl_c", "kill"])
def test_a_rank_that_ignores_ctrl_c_ends_with_a_second_signal(tmp_path, second):
    loop = f"trap 'touch {tmp_path}/signaled' USR1; echo $$ >{tmp_path}/pid; while :; do sleep 0.1; done"
    process = launch("-n", "1", "sh", "-c", loop)
    path = Path(tmp_path, "pid")
    wait_for(lambda: path.exists() and path.read_text(), "the rank does not start", LIMIT)
    rank = psutil.Process(int(path.read_text()))
    os.killpg(process.pid, signal.SIGINT)
    wait_for((tmp_path / "signaled").exists, "the rank gets no signal", LIMIT)
    process.send_signal(second)
    assert finish(process).status == (130 if second == signal.SIGINT else -second)
    rank.wait(LIMIT)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 75), (signal.SIGINT, 130)])
def test_the_handler_of_a_script_gets_its_signal_under_launch(python, tmp_path, number, status):
    process = launch("-n", "1", *python, SCRIPTS / "own_signal_handler.py", tmp_path, number.name)
    wait_for((tmp_path / "ready").exists, "the rank does not start", LIMIT)
    process.send_signal(number)
    job = finish(process)
    assert (job.status, job.out) == (status, f"saved on {number.name}\n"), job.text
    assert "resource_tracker" not in job.err


def test_ctrl_c_ends_an_elastic_job_at_its_next_commit(python, tmp_path):
    process = launch("--min-np", "1", *python, SCRIPTS / "elastic_training.py", cwd=tmp_path)
    wait_for((tmp_path / "steps").exists, "the job does not train", LIMIT)
    os.killpg(process.pid, signal.SIGINT)
    job = finish(process)
    assert job.status == 130, job.text
    assert "stopped by a signal" in job.err and "the last commit is kept" in job.err


def test_a_rank_that_has_saved_waits_for_a_slower_one(run):
    job = run(2, SCRIPTS / "saves_slowly.py")
    assert (job.status, job.out) == (75, "saved\n"), job.text
    assert "still running" not in job.err


def test_survivors_stop_in_the_same_step(python):
    mpirun = ("mpirun", "--with-ft", "ulfm", "-n", "3")
    job = finish(start(0, *mpirun, *python, SCRIPTS / "stops_without_a_rank.py")).check()
    first, second = re.findall(r"stopped (\d+) of 2", job.out)
    assert int(first) == int(second) >= 10
