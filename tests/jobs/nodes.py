"""Nodes with host names, processes and a network of their own on this machine, for tests that need several.

They need root, and the package iproute2 of Debian.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

Process = subprocess.Popen[bytes]
CLONE_NEWNET, CLONE_NEWNS, PR_SET_PDEATHSIG = 0x40000000, 0x20000, 1
"""Numbers of Linux: a network and a mount namespace, and the signal that a process gets when its parent ends."""
NETWORK = (
    "link set lo up",
    # Without an address of its own the bridge would change it with the first host that dies.
    "link add name bridge address 02:00:00:00:00:01 type bridge",
    "address add 10.0.0.254/24 dev bridge",
    "link set bridge up",
)
"""Arguments of `ip`; Slurm and Open MPI need an address besides 127.0.0.1, here one of a bridge without a way out."""
ISOLATED = ("unshare", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc")
PATH = f"{os.environ['PATH']}{os.pathsep}/usr/sbin{os.pathsep}/sbin"

SSHD = """HostKey {0}/key
AuthorizedKeysFile {0}/key.pub
StrictModes no
UsePAM no
PidFile none
"""
SSH = """IdentityFile {0}/key
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel ERROR
ServerAliveInterval 1
"""


def why_not() -> str | None:
    """Return why no nodes can be started here, or None."""
    missing = [name for name in ("unshare", "nsenter", "ip") if shutil.which(name, path=PATH) is None]
    if missing:
        return f"nodes need util-linux and iproute2: {', '.join(missing)} not found"
    command = [*ISOLATED, "--net", "ip", *NETWORK[1].split()]
    if subprocess.run(command, capture_output=True, env={"PATH": PATH}, check=False).returncode:
        return "nodes with names and a network of their own need root, and a kernel with bridges"
    return None


@contextlib.contextmanager
def loopback_network() -> Iterator[None]:
    """Give this thread, and all processes that it starts, a network without a way out.

    Slurm and MPI listen on all interfaces; here nobody else can reach them.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as outside:  # noqa: PTH123
        if libc.unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "no network of its own is allowed here")
        try:
            for arguments in NETWORK:
                ip(arguments)
            yield
        finally:
            libc.setns(outside.fileno(), CLONE_NEWNET)


def enter_own_mounts() -> None:
    """Give this process and its children mounts of their own."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "only root can have mounts of its own")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)


def ip(arguments: str, *command: str) -> None:
    """Change the network; `command` comes before `ip`."""
    subprocess.run([*command, "ip", *arguments.split()], check=True, env={"PATH": PATH})


def daemon(settings: dict[str, str], name: str, *arguments: str) -> Process:
    """Start a daemon in the foreground; it writes to its own log."""
    # A launcher around these tests must not be seen by the jobs.
    environment = {"PATH": PATH, "HOME": os.environ.get("HOME", "/"), **settings}
    quiet = subprocess.DEVNULL
    command = [shutil.which(name, path=PATH) or name, *arguments]
    # A daemon must not stay behind when this process is killed; unshare ignores SIGTERM.
    end_with_parent = partial(ctypes.CDLL(None).prctl, PR_SET_PDEATHSIG, signal.SIGKILL)
    return subprocess.Popen(
        command, env=environment, stdin=quiet, stdout=quiet, stderr=quiet, preexec_fn=end_with_parent
    )


def start_node(settings: dict[str, str], name: str, command: str, *options: str) -> Process:
    """Start a node with processes and a host name of its own; to kill it is to switch the node off, and all on it.

    Args:
        settings: environment variables.
        name: the name of the host.
        command: what the node runs, as text for a shell.
        options: of `unshare`, for what else it does not share with others.
    """
    return daemon(settings, *ISOLATED, *options, "sh", "-c", f'hostname "$0" && {command}', name)


@contextlib.contextmanager
def hosts(
    count: int, slots: int, own_memory: bool = True
) -> Iterator[tuple[dict[str, str], list[subprocess.Popen[bytes]]]]:
    """Start nodes host1, host2, … without a batch system, and end them with all that runs on them.

    Args:
        count: the number of hosts.
        slots: the number of ranks that a host takes.
        own_memory: whether each host has a /dev/shm of its own.

    Yields:
        The environment variables with which Open MPI's mpirun finds them, and the hosts, which can be killed.
    """
    with tempfile.TemporaryDirectory(prefix="hosts") as name, loopback_network(), contextlib.ExitStack() as stack:
        agent, hostfile, started = Path(name) / "agent", Path(name) / "hosts", []
        shutil.copy(Path(__file__).with_name("scripts") / "agent.sh", agent)
        agent.chmod(0o755)
        hostfile.write_text("".join(f"host{number + 1} slots={slots}\n" for number in range(count)))
        for number in range(1, count + 1):
            started.append(start_host(number, agent, stack, own_memory))
        launcher = {"plm": "ssh", "plm_ssh_agent": str(agent), "prte_default_hostfile": str(hostfile)}
        settings = {f"PRTE_MCA_{name}": value for name, value in launcher.items()}
        yield {**settings, "OMPI_MCA_btl": "self,sm,tcp"}, started


def start_host(number: int, agent: Path, stack: contextlib.ExitStack, own_memory: bool = True) -> Process:
    """Switch a host on, until the stack is closed."""
    command = f"{'mount -t tmpfs tmpfs /dev/shm && ' if own_memory else ''}exec sleep infinity"
    host = start_node({}, f"host{number}", command, "--net")
    stack.callback(host.wait)
    stack.callback(host.kill)
    connect(host, number, agent.with_name(f"host{number}"))
    return host


def use_ssh(settings: dict[str, str], count: int) -> None:
    """Let mpirun use real ssh, which takes a host for dead that does not answer for three seconds.

    Args:
        settings: what `hosts` yields; it is changed.
        count: the number of hosts.
    """
    agent = settings["PRTE_MCA_plm_ssh_agent"]
    folder = Path(agent).parent
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key"], check=True)
    (folder / "sshd").write_text(SSHD.format(folder))
    addresses = "".join(f"Host host{number}\n  HostName 10.0.0.{number}\n" for number in range(1, count + 1))
    (folder / "ssh").write_text(SSH.format(folder) + addresses)
    settings["PRTE_MCA_plm_ssh_agent"] = f"ssh -F {folder}/ssh"
    for number in range(1, count + 1):
        daemon({}, agent, f"host{number}", f"mkdir -p /run/sshd && exec /usr/sbin/sshd -D -f {folder}/sshd")
        command = ["ssh", "-F", f"{folder}/ssh", f"host{number}", "true"]
        wait_for(lambda: subprocess.run(command, check=False).returncode == 0, "ssh does not start")  # noqa: B023


def connect(host: Process, number: int, folder: Path) -> None:
    """Connect a host to the bridge, and write down which process runs on it."""
    children = Path(f"/proc/{host.pid}/task/{host.pid}/children")
    wait_for(lambda: bool(children.read_text()), "the host does not start")
    process = children.read_text().strip()
    # A host that has been on before may have left its port, and the others remember its hardware address.
    subprocess.run(["ip", "link", "delete", f"port{number}"], capture_output=True, env={"PATH": PATH}, check=False)
    ip(f"link add dev port{number} type veth peer name eth0 address 02:00:00:00:01:{number:02x} netns {process}")
    ip(f"link set port{number} master bridge up")
    for arguments in ("link set lo up", f"address add 10.0.0.{number}/24 dev eth0", "link set eth0 up"):
        ip(arguments, "nsenter", "--target", process, "--net")
    # This is the host's TMPDIR, where the processes of its last life have left files named after the same process IDs.
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(exist_ok=True)
    (folder / "process").write_text(process)


def wait_for(condition: Callable[[], bool], message: str, seconds: float = 30) -> None:
    """Wait until a condition holds.

    Raises:
        TimeoutError: it does not hold in time.
    """
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(message)
        time.sleep(0.05)
