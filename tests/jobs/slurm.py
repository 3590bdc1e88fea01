"""A Slurm cluster of several nodes on 127.0.0.1, for tests of batch scripts.

    python tests/jobs/slurm.py 3 srun -N 3 hostname     # run a command on a cluster of three nodes

The cluster has its own keys, network and folder, and ends with its context. It needs root, and the packages slurmctld,
slurmd, slurm-client, munge and libpmix-dev of Debian.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import nodes
from nodes import PATH, daemon, loopback_network, start_node, wait_for

PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch")
CONFIGURATION = """
ClusterName=loopback
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={ports[0]}
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge.socket,cred_expire=10
CredType=cred/munge
StateSaveLocation={folder}/state
SlurmctldPidFile={folder}/slurmctld.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdPidFile={folder}/%n.pid
SlurmdLogFile={folder}/%n.log
SlurmdSpoolDir={folder}/%n
TmpFS={folder}/%n
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1,batch_sched_delay=0,sched_min_interval=0
GresTypes=gpu
MpiDefault=none
ReturnToService=2
KillWait=5
UnkillableStepTimeout=20
{nodes}
PartitionName=all Nodes=ALL Default=YES State=UP
"""


def why_not() -> str | None:
    """Return why no cluster can be started here, or None."""
    missing = [name for name in PROGRAMS if shutil.which(name, path=PATH) is None]
    if missing:
        return f"Slurm is not installed: {', '.join(missing)} not found"
    if not list(Path("/usr/lib").glob("*/pmix2/lib/libpmix.so")):
        return "Slurm has no PMIx: libpmix-dev is not installed"
    return nodes.why_not()


@contextlib.contextmanager
def cluster(count: int, cpus: int = 4) -> Iterator[tuple[dict[str, str], dict[str, subprocess.Popen[bytes]]]]:
    """Start a cluster, and end it with all its jobs. Only this thread and the processes that it starts can reach it.

    Args:
        count: the number of nodes, node1, node2, …
        cpus: the number of tasks that a node takes, whatever cores it has.

    Yields:
        The environment variables with which `sbatch` and `srun` find the cluster, and MPI the network; and the nodes,
        which can be killed.
    """
    # Paths of sockets are short.
    with tempfile.TemporaryDirectory(prefix="slurm", ignore_cleanup_errors=True) as name, loopback_network():
        folder, started = Path(name), []
        # Open MPI leaves out 127.0.0.1 unless it is told to use it.
        settings = {"OMPI_MCA_btl": "self,sm,tcp", "OMPI_MCA_btl_tcp_if_include": "lo"}
        settings["SLURM_CONF"] = str(folder / "slurm.conf")
        # Open MPI's daemons name their folders after their process IDs, which are equal on nodes that are new.
        sessions = folder / "sessions"
        sessions.mkdir()
        settings["PRTE_MCA_prte_tmpdir_base"] = str(sessions)
        command = f'mount -t tmpfs tmpfs {shlex.quote(str(sessions))} && exec slurmd -D -N "$0"'
        write_configuration(folder, count, cpus)
        nodes = {}
        try:
            started.append(start_munge(folder))
            started.append(daemon(settings, "slurmctld", "-D", "-i"))
            for name in (f"node{number + 1}" for number in range(count)):
                nodes[name] = start_node(settings, name, command, "--mount")
            wait_until_idle(settings, count)
            yield settings, nodes
        finally:
            cancel_jobs(settings)
            for process in (*nodes.values(), *started):
                process.kill()
                process.wait()


def write_configuration(folder: Path, nodes: int, cpus: int) -> None:
    """Write slurm.conf and the key of munge."""
    ports = free_ports(nodes + 1)
    host = socket.gethostname()
    lines = [
        f"NodeName=node{number} NodeHostname=node{number} NodeAddr=127.0.0.1 Port={port} CPUs={cpus} Gres=gpu:2"
        for number, port in enumerate(ports[1:], start=1)
    ]
    text = CONFIGURATION.format(folder=folder, host=host, ports=ports, nodes="\n".join(lines))
    (folder / "slurm.conf").write_text(text)
    # Slurm takes any device file for a GPU.
    (folder / "gres.conf").write_text("Name=gpu File=/dev/null\nName=gpu File=/dev/zero\n")
    for name in ("state", *(f"node{number + 1}" for number in range(nodes))):
        (folder / name).mkdir()
    key = folder / "munge.key"
    key.touch(0o600)
    key.write_bytes(secrets.token_bytes(128))


def free_ports(count: int) -> list[int]:
    """Return different ports that nobody uses."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in sockets]


def start_munge(folder: Path) -> subprocess.Popen[bytes]:
    """Start the daemon that signs messages, and wait for its socket."""
    files = {"key": "key", "pid": "pid", "log": "log", "seed": "seed"}
    options = [f"--{option}-file={folder}/munge.{name}" for option, name in files.items()]
    process = daemon({}, "munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *options)
    wait_for(lambda: (folder / "munge.socket").exists(), "munged does not start")
    return process


def wait_until_idle(settings: dict[str, str], nodes: int) -> None:
    """Wait until all nodes take jobs."""

    def ready() -> bool:
        states = output(settings, "sinfo", "-h", "-N", "-o", "%T").split()
        return states == ["idle"] * nodes

    wait_for(ready, "the nodes of Slurm do not start")


def cancel_jobs(settings: dict[str, str]) -> None:
    """Cancel all jobs of the cluster, and wait until their processes have ended."""
    output(settings, "scancel", "--user=root")
    with contextlib.suppress(TimeoutError):
        wait_for(lambda: not output(settings, "squeue", "-h"), "jobs do not end", 15)


def output(settings: dict[str, str], *command: str) -> str:
    """Return the output of a command of Slurm; empty if it fails."""
    done = subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, timeout=60, check=False)
    return done.stdout if done.returncode == 0 else ""


if __name__ == "__main__":
    if reason := why_not():
        sys.exit(reason)
    # The daemons must not stay behind when this process is ended.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with cluster(int(sys.argv[1])) as (variables, _):
        status = subprocess.run(sys.argv[2:], env=os.environ | variables, check=False).returncode
    sys.exit(status)
