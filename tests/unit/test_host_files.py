"""Host files as people and batch systems save them."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from hvd_gossip.cli import hosts
from hvd_gossip.cli.launch import Ranks, with_hostfile
from hvd_gossip.cli.restarts import list_hosts

ROOT = Path(__file__).parents[2]
CLEAN = "node1 slots=4\nnode2 slots=2\n"


@pytest.fixture
def path(tmp_path, monkeypatch):
    """The place of a host file, on a machine with Open MPI."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(hosts, "mpirun_version", lambda environment: "Open MPI")
    return tmp_path / "hosts"


def prepared(path: Path) -> str:
    return Path(hosts.prepare_hostfile(str(path), {})).read_bytes().decode()


@pytest.mark.parametrize(
    "content",
    [
        CLEAN.encode("utf-8-sig"),
        CLEAN.encode("utf-16"),
        CLEAN.replace("\n", "\r\n").encode(),
        b"node1:4\nnode2:2",
        b"node1 4\nnode2 cpu=2\n",
        b"# M\xc3\xbcnchen\n\n  node1\tslots = 4  # new\nnode2\nnode2 // again\n",
        b"node1:2\nnode2:2\nnode1:2\n",
    ],
)
def test_a_file_gives_the_hosts_of_its_clean_twin(path, content):
    path.write_bytes(content)
    assert prepared(path) == CLEAN
    assert list_hosts(Ranks(hostfile=str(path)), {}) == ["node1", "node2"]


@pytest.mark.parametrize("text", [CLEAN, "node1\nnode2\n", "me@10.0.0.1 slots=2 max_slots=4\n", "fd00::4 slots=1\n"])
def test_a_clean_file_is_not_copied(path, text):
    path.write_text(text)
    assert hosts.prepare_hostfile(str(path), {}) == str(path)


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        ("HYDRA build details:", "node1:4\nnode2:2\n"),
        ("Intel(R) MPI Library", "node1:4\nnode2:2\n"),
        ("mpirun (mpiexec version 1.8.0)", "node1\n" * 4 + "node2\n" * 2),
    ],
)
def test_each_mpi_gets_its_own_form(path, monkeypatch, version, expected):
    monkeypatch.setattr(hosts, "mpirun_version", lambda environment: version)
    path.write_text(CLEAN)
    assert prepared(path) == expected


def test_ranks_that_need_more_hosts_are_refused(path):
    path.write_text(CLEAN)
    assert with_hostfile(Ranks(4, 2, hostfile=str(path)), {}, "mpirun").hostfile == str(path)
    with pytest.raises(ValueError, match="-n 5 with --ranks_per_node 2 needs 3 hosts, but .*hosts lists 2"):
        with_hostfile(Ranks(5, 2, hostfile=str(path)), {}, "mpirun")


@pytest.mark.parametrize("line", ["a b", "a,b", "a slots=four", "a:-1", "a:2 slots=3", "a slot=2", "node[1-4]", "-a"])
def test_a_line_that_is_no_host_is_named(path, line):
    path.write_text(f"node1\n{line}\n")
    with pytest.raises(ValueError, match="hosts, line 2: expected one host .* but got"):
        prepared(path)


def test_a_file_without_hosts_is_refused(path):
    path.write_text("# none\n")
    with pytest.raises(ValueError, match="lists no hosts"):
        prepared(path)


def test_a_launcher_that_reads_no_host_file_says_so():
    with pytest.warns(UserWarning, match="srun ignores --hostfile"):
        with_hostfile(Ranks(hostfile="hosts"), {}, "srun")


@pytest.mark.parametrize("variable", ["PBS_NODEFILE", "LSB_DJOB_HOSTFILE"])
def test_each_line_of_a_batch_system_is_one_rank(path, variable):
    path.write_text("node1\nnode2\nnode3\nnode2\n")
    ranks = with_hostfile(Ranks(4), {variable: str(path)}, "mpirun")
    assert Path(ranks.hostfile).read_text() == "node1 slots=1\nnode2 slots=2\nnode3 slots=1\n"


def test_the_script_for_pbs_writes_slots(tmp_path):
    (tmp_path / "bin").mkdir()
    programs = {"activate": "", "python": f'exec "{sys.executable}" "$@"', "mpirun": '[ $# = 1 ] || cat "$2"'}
    for name, line in programs.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    (tmp_path / "nodes").write_text("node1\nnode2\n")
    environment = dict.fromkeys(("HOME", "TMPDIR", "HVD_GOSSIP_VENV"), str(tmp_path))
    environment |= {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "PBS_NODEFILE": str(tmp_path / "nodes")}
    shown = subprocess.check_output(["bash", "mpi_scripts/launchers/pbs.sh"], cwd=ROOT, env=environment, text=True)
    assert shown.splitlines()[1:] == ["node1 slots=1", "node2 slots=1"]


@pytest.mark.parametrize(
    ("lines", "merged"),
    [
        (["a slots=1 max_slots=1"] * 3, "a slots=3 max_slots=3"),
        (["a slots=1 max-slots=2 port=22", "a slots=2 max_slots=4"], "a slots=3 port=22 max_slots=6"),
        (["a slots=1 max_slots=1", "a slots=2"], "a slots=3 max_slots=3"),
    ],
)
def test_the_limits_of_a_repeated_host_add_up_with_its_slots(lines, merged):
    assert hosts.format_hosts(list(map(hosts.parse_host, lines)), "Open MPI") == merged + "\n"


@pytest.mark.parametrize("line", ["a slots=200001", "a:1000000000", "a max_slots=200001"])
def test_an_absurd_number_of_slots_is_refused(line):
    with pytest.raises(ValueError, match="at most 200,000 slots"):
        hosts.parse_host(line)
