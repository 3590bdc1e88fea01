"""Several hosts without a batch system: neighbors on a host share memory, others send messages."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import nodes
import pytest
from harness import LIMIT, SCRIPTS, SMALL, Job, finish, records, start

from hvd_gossip.cli.launch import Ranks, command_line

CASES = [
    ("ring", "dpsgd", None),
    ("random_ring", "gradient_tracking", None),
    ("exponential", "quasi_global", None),
    ("one_peer_exponential", "dpsgd", None),
    ("ring", "dpsgd", 2),
]
CHUNKS = 3
"""Messages in which the model travels over TCP."""
FASHION = "/usr/share/datasets/fashion-mnist"

if reason := nodes.why_not():
    pytest.skip(reason, allow_module_level=True)


@pytest.fixture(scope="module")
def results(run: Callable[..., Job]) -> Callable[..., list]:
    """Train on four ranks; return places, models and messages in the order of the ranks."""

    def call(cases: list, **settings: str) -> list:
        job = run(4, SCRIPTS / "trains_on_hosts.py", json.dumps(cases), **settings).check()
        _, *columns = zip(*sorted(map(json.loads, job.out.splitlines())), strict=True)
        return columns

    return call


@pytest.fixture(scope="module")
def on_one_host(results: Callable[..., list]) -> list:
    """The models of four ranks that all share memory."""
    _, models, messages = results(CASES)
    assert messages[0][0] == 0
    return list(models)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("own_memory", [True, False])
def test_two_hosts_give_the_models_of_one_bit_for_bit(results, on_one_host, own_memory):
    """Hosts that share a /dev/shm are containers on one machine, which the launcher takes for two."""
    with nodes.hosts(2, 2, own_memory) as (settings, _):
        places, models, messages = results([*CASES, ("ring", "dpsgd", "node")], **settings)
    assert list(places) == [["host1", 0, 2], ["host1", 1, 2], ["host2", 0, 2], ["host2", 1, 2]]
    assert [model[:-1] for model in models] == on_one_host
    # Of the two neighbors on a ring, one is on the same host.
    assert [numbers[0] for numbers in messages] == [10 * CHUNKS] * 4
    # The last two cases are the same groups, given as a number and as "node".
    assert [model[-1] for model in models] == [model[-2] for model in models]


def bytes_between_hosts() -> int:
    """Return what the first host has sent so far."""
    lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if "port1:" in line)


@pytest.mark.exhaustive
def test_a_placement_changes_what_leaves_a_host_and_nothing_else(train, tmp_path):
    """Replicas 0 and 2 of the exponential graph exchange twice as much as others: 4 messages of 6 are left."""
    sent = []
    with nodes.hosts(2, 2) as (settings, _):
        for placement in ("none", "auto"):
            before = bytes_between_hosts()
            options = ("--graph", "exponential", "--placement", placement, "--epochs", "1", "--data.batch_size", "8")
            job = train(4, *options, "--run", tmp_path / placement, **settings).check()
            sent.append(bytes_between_hosts() - before)
    assert "replica placement reduces inter-node messages per round from 6 to 4" in job.out
    replicas = [[record["loss_replicas"] for record in records(tmp_path / name)] for name in ("none", "auto")]
    assert replicas[0] == replicas[1]
    assert sent[1] < 0.75 * sent[0]


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["auto", "dpsgd"])
def test_without_compression_one_model_leaves_a_host_in_a_step_and_a_run_keeps_its_graph(train, tmp_path, algorithm):
    options = ("--algorithm", algorithm, "--epochs", "1", "--data.batch_size", "4", "--progress", "lines")
    options += ("--compression", "none")
    with nodes.hosts(2, 2) as (settings, _):
        job = train(4, *options, "--run", tmp_path / "auto", **settings).check()
        sent = bytes_between_hosts()
    model = 4 * json.loads((tmp_path / "auto/about.json").read_text())["parameters"]
    # Evaluations send some models too.
    assert 1 < sent / (model * 90) < 1.25
    assert [record["consensus_distance"] for record in records(tmp_path / "auto")] == pytest.approx([0], abs=1e-5)
    again = train(4, *options, "--run", tmp_path / "auto").check()
    if algorithm == "dpsgd":
        assert "graph auto is node_peers:ranks_per_node=2, for 2 nodes\n" in job.out
        assert f"graph auto is node_peers:ranks_per_node=2, as stored in {tmp_path / 'auto'}\n" in again.out


def test_by_default_four_bits_leave_a_host_and_a_run_keeps_them_on_one_host(train, tmp_path):
    options = ("--epochs", "2", "--data.batch_size", "4", "--progress", "lines", "--run", tmp_path / "run")
    with nodes.hosts(2, 2) as (settings, _):
        job = train(4, *options, **settings).check()
        sent = bytes_between_hosts()
    model = 4 * json.loads((tmp_path / "run/about.json").read_text())["parameters"]
    assert sent / (model * 2 * 90) < 0.3
    assert "in 4 bits between nodes" in job.out
    last = records(tmp_path / "run")[-1]
    assert "delayed_part" in last and last["accuracy"] > 0.9
    assert "2 of 2 epochs are already done" in train(4, *options).check().out


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("n", [4, 3], ids=["equal hosts", "unequal hosts"])
def test_the_default_of_a_script_sends_4_bits_between_hosts_and_keeps_the_replicas_equal(run, n):
    with nodes.hosts(2, 2) as (settings, _):
        job = run(n, SCRIPTS / "means_on_hosts.py", **settings).check()
    results = json.loads(job.out)
    default, exact = results["auto"], results["none"]
    assert len(set(default["replicas"])) == len(set(exact["replicas"])) == 1
    assert "drifted apart" not in job.err
    # Each of two hosts sends one copy of the gradients. A value takes 4.375 of its 32 bits, and packets have headers.
    assert exact["sent copies"] == pytest.approx(1, abs=0.03)
    assert 4.375 / 32 < default["sent copies"] < 0.145
    assert default["loss"] == pytest.approx(exact["loss"], rel=0.02)


@pytest.mark.exhaustive
def test_unequal_hosts_average_behind_the_computation_and_end_with_averages_under_way(run):
    with nodes.hosts(2, 2) as (settings, _):
        job = run(3, SCRIPTS / "averages_on_hosts.py", **settings).check()
    assert job.out.splitlines() == ["done"] * 3
    assert "on graph node_peers:ranks_per_node=2" in job.err


def test_new_ranks_take_the_places_of_dead_ones_on_their_hosts(python):
    """No host has a place left for another rank."""
    program = [*python, str(SCRIPTS / "replaces_ranks.py"), "--on_failure", "replace"]
    with nodes.hosts(2, 2) as (settings, _):
        words = command_line(program, Ranks(4, hostfile=settings.pop("PRTE_MCA_prte_default_hostfile")), {})
        job = finish(start(0, *words, **settings, PRTE_MCA_rmaps_default_mapping_policy="slot"))
    assert sorted(job.check().out.splitlines()) == ["0 host1 0 2", "1 host1 1 2", "2 host2 0 2", "3 host2 1 2"], job.err


def test_a_fault_tolerant_job_on_two_hosts_ends_with_the_status_of_its_error(python):
    program = [*python, str(SCRIPTS / "ends_with_hanging_rank.py"), "disk", "--on_failure", "continue"]
    with nodes.hosts(2, 2) as (settings, _):
        words = command_line(program, Ranks(4, hostfile=settings.pop("PRTE_MCA_prte_default_hostfile")), settings)
        job = finish(start(0, *words, **settings))
    assert job.status == 2, job.text
    assert "Traceback" not in job.err and "MPI_ABORT" not in job.err


def test_one_rank_for_each_node_of_pbs_lands_on_each_node(tmp_path):
    (tmp_path / "nodes").write_text("host1\nhost2\n")
    with nodes.hosts(2, 1) as (settings, _):
        del settings["PRTE_MCA_prte_default_hostfile"]
        environment = os.environ | settings | {"PBS_NODEFILE": str(tmp_path / "nodes")}
        shown = subprocess.check_output(["hvd-gossip", "launch", "-n", "2", "hostname"], env=environment, text=True)
    assert sorted(shown.split()) == ["host1", "host2"]


@pytest.mark.exhaustive
def test_a_run_goes_on_without_a_host_that_has_died(python, tmp_path):
    run, hosts = tmp_path / "run", tmp_path / "hosts"
    hosts.write_text("host1 slots=2\nhost2 slots=2\n")
    launch = ["hvd-gossip", "launch", "-n", "4", "--hostfile", str(hosts), "--max_restarts", "1"]
    program = [*python, str(shutil.which("hvd-gossip")), "train", *SMALL, "--data.batch_size", "4", "--epochs", "5"]
    with nodes.hosts(2, 2) as (settings, started):
        del settings["PRTE_MCA_prte_default_hostfile"]
        settings["HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS"] = "10"
        command = [*launch, *program, "--progress", "lines", "--run", str(run)]
        process = subprocess.Popen(command, env=os.environ | settings, stderr=subprocess.PIPE, text=True)
        nodes.wait_for((run / "checkpoints/epoch_00001/manifest.json").exists, "the ranks do not train", LIMIT)
        started[1].kill()
        errors = process.communicate(timeout=LIMIT)[1]
    assert process.returncode == 0, errors
    assert "restart 1 of 1 with 2 ranks on host1\n" in errors
    replicas = [len(record["train_loss_replicas"]) for record in records(Path(f"{run}-part2"))]
    assert len(replicas) == 5 and replicas[0] == 4 and replicas[-1] == 2


@pytest.mark.exhaustive
@pytest.mark.skipif(not Path(FASHION).exists(), reason="Debian's package dataset-fashion-mnist is not installed")
def test_gossip_learns_fashion_mnist_on_four_hosts_after_a_rank_is_killed(python, tmp_path):
    train = [*python, shutil.which("hvd-gossip"), "train", "--task", "fashion_mnist", "--data.folder", FASHION]
    # Evaluating all replicas on the whole test set would take longer than training.
    options = ["--data.fraction", "0.04", "--data.validation", "0.2", "--epochs", "3", "--evaluate_every", "3"]
    options += ["--on_failure", "continue", "--failures", "2@25", "--run", tmp_path / "run"]
    with nodes.hosts(4, 1) as (settings, _):
        finish(start(4, "--with-ft", "ulfm", *train, *options, **settings)).check()
    lines = records(tmp_path / "run")
    assert [failure["ranks"] for line in lines for failure in line.get("failures", [])] == [[2]]
    assert len(lines[-1]["accuracy_replicas"]) == 3 and "delayed_part" in lines[-1]
    assert lines[-1]["accuracy"] > 0.65


@pytest.mark.exhaustive
@pytest.mark.skipif(shutil.which("sshd", path=nodes.PATH) is None, reason="openssh-server is not installed")
def test_ranks_go_on_without_hosts_that_die_or_are_cut_off(python, tmp_path):
    run, hosts = tmp_path / "run", tmp_path / "hosts"
    hosts.write_text("".join(f"host{number} slots=2\n" for number in (1, 2, 3)))
    launch = ["hvd-gossip", "launch", "-n", "6", "--hostfile", str(hosts), *python, str(shutil.which("hvd-gossip"))]
    options = ["--on_failure", "continue", "--graph", "ring", *SMALL, "--epochs", "12", "--data.batch_size", "4"]
    with nodes.hosts(3, 2) as (settings, started):
        del settings["PRTE_MCA_prte_default_hostfile"]
        nodes.use_ssh(settings, 3)
        process = subprocess.Popen([*launch, "train", *options, "--run", str(run)], env=os.environ | settings)
        nodes.wait_for(lambda: has_epochs(run, 1), "the ranks do not train", LIMIT)
        started[2].kill()
        nodes.wait_for(lambda: failures(run) == [[4, 5]], "the ranks do not go on without a dead host", LIMIT)
        nodes.ip("link set port2 down")
        assert process.wait(LIMIT) == 0
    assert failures(run) == [[4, 5], [2, 3]]
    assert len(records(run)) == 12 and len(records(run)[-1]["accuracy_replicas"]) == 2


def has_epochs(run: Path, count: int) -> bool:
    """Return whether a run has trained this number of epochs."""
    return (run / "metrics.jsonl").exists() and len(records(run)) >= count


def failures(run: Path) -> list[list[int]]:
    """Return the ranks that a run has lost, one list for each failure."""
    return [failure["ranks"] for record in records(run) for failure in record.get("failures", [])]
