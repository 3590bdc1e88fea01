"""On one machine, the ranks listen on no network interface. Each job only lists its own sockets."""

import shutil

import nodes
import pytest
from harness import SCRIPTS, finish, start

from hvd_gossip.cli.mpirun import mpi_family, mpirun_version

SCRIPT = SCRIPTS / "lists_ports.py"
open_mpi = pytest.mark.skipif(mpi_family(mpirun_version()) != "Open MPI", reason="needs Open MPI")


@pytest.fixture(autouse=True)
def _defaults(monkeypatch):
    for name in ("OMPI_MCA_pml", "OMPI_MCA_btl", "NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("n", [0, 2])
def test_ranks_open_no_port(run, n):
    assert f"exposed: 0 nccl: {'lo' if n else None}" in run(n, SCRIPT, "libraries").check().out


def test_nor_do_they_if_the_script_starts_mpi():
    assert "exposed: 0" in finish(start(2, "python", SCRIPT, "mpi4py")).check().out


@open_mpi
def test_nor_do_they_with_the_settings_of_horovodrun(run):
    assert "exposed: 0" in run(2, SCRIPT, OMPI_MCA_pml="ob1", OMPI_MCA_btl="^openib").check().out


@pytest.mark.sampled(3, shift=2)
@pytest.mark.parametrize(
    ("options", "arguments"),
    [([], []), (["--min-np", "2"], []), pytest.param([], ["--on_failure", "continue"], marks=open_mpi)],
    ids=["plain", "elastic", "fault-tolerant"],
)
def test_nor_do_the_ranks_of_launch(python, options, arguments):
    launch = [shutil.which("hvd-gossip"), "launch", "-n", "2", *options]
    assert "exposed: 0" in finish(start(0, *launch, *python, SCRIPT, *arguments)).check().out


@open_mpi
def test_a_user_can_still_ask_for_tcp(run):
    if reason := nodes.why_not():
        pytest.skip(reason)
    with nodes.loopback_network():
        job = run(2, SCRIPT, OMPI_MCA_btl="self,sm,tcp", NCCL_SOCKET_IFNAME="eth0").check()
    assert "nccl: eth0" in job.out
    assert "exposed: 0" not in job.out
