"""Elastic jobs: hosts are added and withdrawn, and die, stall or are preempted."""

import json
import os
import signal
import stat
import subprocess
from itertools import pairwise
from pathlib import Path

import nodes
import pytest
from elastic_jobs import cluster
from harness import LIMIT, SCRIPTS, SMALL, records

needs_hosts = pytest.mark.skipif(bool(nodes.why_not()), reason=nodes.why_not() or "")


@pytest.fixture
def training(python):
    """A program for which no host imports PyTorch. Tests that launch a plain command use the launcher's preloader."""
    return (*python, SCRIPTS / "elastic_training.py")


def repeated_steps(steps):
    """Return how many steps were taken again after each restart or rollback that lost any."""
    gaps = [old["step"] + 1 - new["step"] for old, new in pairwise(steps)]
    return [gap for gap in gaps if gap]


def launch_here(folder, *words, **environment):
    command = ["hvd-gossip", "launch", *map(str, words)]
    options = {"capture_output": True, "text": True, "timeout": 2 * LIMIT}
    return subprocess.run(command, cwd=folder, env=os.environ | environment, check=False, **options)


@pytest.mark.sampled(2, shift=1)
@needs_hosts
@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_hosts_come_and_go_and_only_a_death_loses_steps(tmp_path, training, algorithm):
    with cluster(3, tmp_path) as hosts:
        hosts.list(1)
        hosts.launch("--min-np 1 --blacklist-cooldown-range 1 2", *training, "--algorithm", algorithm)
        hosts.wait_for_steps(1)
        hosts.list(3, 2, 1)
        hosts.wait_for_steps(3, 30)
        (folder,) = hosts.memory(2).glob("hvd_gossip-elastic-*")
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700
        assert 1 <= len(list(folder.glob("commit-*"))) <= 2
        hosts.list(1, 2)
        hosts.wait_for_steps(2)
        assert not repeated_steps(hosts.steps)
        hosts.kill(1)
        hosts.wait_for_steps(1)
        hosts.revive(1)
        hosts.wait_for_steps(2)
        assert hosts.finish() == 0, hosts.output
        assert not [path for number in (1, 2, 3) for path in hosts.memory(number).glob("hvd_gossip-elastic-*")]
    steps = hosts.steps
    # Rank 0 may have died between a step and its commit.
    assert sum(repeated_steps(steps)) <= 3 and "Traceback" not in hosts.output
    for old, new in pairwise(steps):
        assert old["process"] == new["process"] or new["loss"] < 2 * old["loss"] + 0.05
    assert steps[-1]["loss"] < steps[0]["loss"] / 10
    assert all(step["bits"] for step in steps if step["size"] > 1)


@needs_hosts
def test_hosts_that_stall_or_are_preempted_are_dropped_and_return(tmp_path, training):
    with cluster(2, tmp_path) as hosts:
        hosts.list(1, 2)
        options = "--min-np 1 --blacklist-cooldown-range 3 3"
        hosts.launch(options, *training, HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS="8")
        hosts.wait_for_steps(2)
        hosts.signal_ranks(1, signal.SIGTERM)
        hosts.wait_for_steps(1)
        hosts.wait_for_steps(2)
        assert "host1 was preempted" in hosts.output and not repeated_steps(hosts.steps)
        (tmp_path / "hang on host2").touch()
        hosts.wait_for_steps(1)
        hosts.wait_for_steps(2)
        assert "host2 has stalled for 8 s" in hosts.output
        hosts.freeze(1)
        hosts.wait_for_steps(1)
        hosts.thaw(1)
        hosts.wait_for_steps(2)
        assert hosts.finish() == 0, hosts.output


@needs_hosts
@pytest.mark.parametrize("algorithm", [pytest.param("auto", marks=pytest.mark.exhaustive), "gossip"])
def test_a_tolerant_job_needs_no_restart_after_a_death_or_a_stall(tmp_path, training, algorithm):
    with cluster(3, tmp_path) as hosts:
        hosts.list(1, 2, 3)
        program = (*training, "--algorithm", algorithm, "--on_failure", "continue")
        hosts.launch("--min-np 1", *program, HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS="8")
        hosts.wait_for_steps(3)
        hosts.kill(1)
        hosts.wait_for_steps(2)
        (tmp_path / "hang on host3").touch()
        hosts.wait_for_steps(1)
        assert hosts.finish() == 0, hosts.output
    assert {step["process"] for step in hosts.steps} == {"1"}, hosts.output
    assert "Traceback" not in hosts.output
    assert max(repeated_steps(hosts.steps), default=0) <= 3


@needs_hosts
@pytest.mark.exhaustive
@pytest.mark.skipif(not Path("/usr/sbin/sshd").exists(), reason="the package openssh-server is not installed")
def test_a_commit_travels_by_real_ssh_and_outlives_a_pulled_cable(tmp_path, training):
    with cluster(3, tmp_path) as hosts:
        nodes.use_ssh(hosts.environment, 3)
        hosts.list(1)
        hosts.launch("--min-np 1", *training)
        hosts.wait_for_steps(1)
        hosts.list(2, 3)
        hosts.wait_for_steps(2)
        assert not repeated_steps(hosts.steps)
        nodes.ip("link set port2 down")
        hosts.wait_for_steps(1)
        assert hosts.finish() == 0, hosts.output
    assert sum(repeated_steps(hosts.steps)) <= 3


@needs_hosts
def test_the_state_outlives_all_hosts(tmp_path, training):
    with cluster(2, tmp_path) as hosts:
        hosts.list(1)
        hosts.launch("--min-np 1 --elastic-timeout 25", *training)
        hosts.wait_for_steps(1)
        (tmp_path / "hosts").write_text("no such {host}")
        hosts.wait_for(lambda: "but expected HOST or HOST:SLOTS; the job keeps its hosts" in hosts.output)
        hosts.wait_for_steps(1, 100)
        hosts.list(2)
        hosts.wait_for(lambda: hosts.steps[-1]["process"] == "2")
        hosts.process.terminate()
        assert hosts.process.wait(LIMIT) == 75
        assert hosts.output.count("discovery script") == 1
        (kept,) = tmp_path.glob("commits-*")
        assert f"add --commit-folder {kept}" in hosts.output
        hosts.launch(f"--min-np 1 --commit-folder {kept}", *training)
        hosts.wait_for_steps(1)
        assert not repeated_steps(hosts.steps)
        hosts.kill(2)
        hosts.wait_for(lambda: "0 of the 1 slots that the job needs are available; waiting" in hosts.output)
        hosts.list(1)
        hosts.wait_for_steps(1)
        assert hosts.finish() == 0, hosts.output
    assert sum(repeated_steps(hosts.steps)) <= 3
    assert not list(kept.glob("commit-*"))


@needs_hosts
def test_a_job_does_not_start_over_when_its_last_commit_is_gone(tmp_path, training):
    with cluster(2, tmp_path) as hosts:
        hosts.list(1)
        hosts.launch("--min-np 1", *training)
        hosts.wait_for_steps(1, 40)
        hosts.kill(1)
        hosts.list(2)
        assert hosts.process.wait(LIMIT) == 1
    assert "all hosts that had its last commit are gone" in hosts.output


@pytest.mark.exhaustive
@needs_hosts
def test_train_goes_on_within_its_epoch_on_other_hosts(tmp_path):
    run = tmp_path / "run"
    with cluster(2, tmp_path) as hosts:
        hosts.list(1)
        hosts.launch("--min-np 1", "train", "--run", run, *SMALL, "--epochs", "2000", "--data.batch_size", "8")
        hosts.wait_for((run / "checkpoints/epoch_00001/manifest.json").exists)
        hosts.list(1, 2)
        hosts.wait_for(lambda: any(tmp_path.glob("run-part2/checkpoints/*/manifest.json")))
        hosts.process.terminate()
        assert hosts.process.wait(LIMIT) == 75, hosts.output
    replicas = [len(record["train_loss_replicas"]) for record in records(tmp_path / "run-part2")]
    assert replicas[0] == 1 and replicas[-1] == 2
    assert "restart 1 with 2 ranks on host1:1, host2:1" in hosts.output and "ranks failed" not in hosts.output


def test_own_states_and_handlers_and_random_numbers_survive_restarts(tmp_path):
    (tmp_path / "slots").write_text("localhost:2")
    job = launch_here(
        tmp_path, "-np", 2, "--host-discovery-script", "cat slots", "python", SCRIPTS / "elastic_states.py"
    )
    assert job.returncode == 0, job.stderr
    steps = [line.partition(" in ")[0] for line in job.stdout.splitlines()]
    assert steps == [f"{name} {count}" for name in ("state", "handler") for count in range(1, 5)]
    assert (tmp_path / "log").read_text().splitlines() == steps
    assert "restart 2 " in job.stderr


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("options", "command", "status", "starts", "message"),
    [
        ("", "exit 0", 0, 1, ""),
        ("", "exit 2", 2, 1, ""),
        ("", "exit 7", 7, 3, "failed 3 times in a row"),
        ("", "exit 137", 137, 10, "failed 10 times in a row"),
        ("", "exit 255", 255, 10, "failed 10 times in a row"),
        ("--reset-limit 1", "exit 7", 1, 2, "--reset-limit allows only 1 restarts"),
        ("--slots-per-host 1 -np 2 --elastic-timeout 2", "exit 0", 1, 0, "has waited 2 s (--elastic-timeout)"),
    ],
)
def test_how_a_job_ends(tmp_path, options, command, status, starts, message):
    job = launch_here(tmp_path, "--min-np", 1, *options.split(), "sh", "-c", f"echo go; {command}")
    assert (job.returncode, job.stdout.count("go")) == (status, starts), job.stderr
    assert message in job.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("mishap", "message"), [("mkdir", "failed before hvd.elastic.run"), ("early exit", "ended without continuing")]
)
def test_a_job_that_does_not_succeed_keeps_its_last_commit(tmp_path, python, mishap, message):
    command = ["--min-np", 2, *python, SCRIPTS / "elastic_mishaps.py"]
    job = launch_here(tmp_path, *command, mishap)
    assert job.returncode == 1
    assert message in job.stderr and "A restart runs the whole script again" in job.stderr
    (kept,) = tmp_path.glob("commits-*")
    job = launch_here(tmp_path, "--commit-folder", kept, *command, "none")
    assert (job.returncode, job.stdout.split()) == (0, ["3", "4"]), job.stderr


@pytest.mark.exhaustive
def test_a_job_recovers_from_a_transfer_that_hangs(tmp_path):
    command = ["--min-np", 2, "python", SCRIPTS / "elastic_mishaps.py", "hang"]
    job = launch_here(tmp_path, *command, HVD_GOSSIP_TRANSFER_SECONDS="3")
    assert (job.returncode, job.stdout.split()) == (0, ["1", "2", "3", "4"]), job.stderr
    assert "has waited 3 s for a transfer of gloo, although no rank is late" in job.stderr


REPORT_VARIABLES = """
import json, os, pathlib, subprocess
commands = subprocess.getoutput("cat /proc/*/cmdline")
report = dict(os.environ, commands=commands, cores=len(os.sched_getaffinity(0)))
pathlib.Path(os.environ["HOROVOD_RANK"]).write_text(json.dumps(report))
"""


@pytest.mark.sampled(3, shift=1)
@needs_hosts
@pytest.mark.parametrize("kind", ["plain", "elastic", "tolerant"])
def test_ranks_get_the_environment_and_the_cores_that_horovodrun_gives_them(tmp_path, kind):
    token = "it's a\n$very secret"
    with cluster(2, tmp_path) as hosts:
        hosts.list(1, 2)
        hosts.environment = {name: value for name, value in hosts.environment.items() if "binding" not in name}
        command = ["hvd-gossip", "launch", "--min-np" if kind == "elastic" else "-n", "2", "--hostfile", "hosts"]
        command += ["python", "-c", REPORT_VARIABLES, *["--on_failure=continue"] * (kind == "tolerant")]
        assert hosts.start(command, NCCL_DEBUG="INFO", TOKEN=token).wait(LIMIT) == 0, hosts.output
    for rank in "01":
        report = json.loads((tmp_path / rank).read_text())
        assert (report["NCCL_DEBUG"], report["TOKEN"]) == ("INFO", token)
        assert [report[f"HOROVOD_{name}"] for name in ("SIZE", "LOCAL_RANK", "LOCAL_SIZE")] == ["2", "0", "1"]
        assert report["cores"] == len(os.sched_getaffinity(0))
        assert "very secret" not in report["commands"]
