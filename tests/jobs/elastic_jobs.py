"""An elastic job on emulated hosts, which can be listed, withdrawn, killed, frozen and switched on again."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import nodes

SECONDS = 120


class Cluster:
    """Hosts host1, host2, … with one slot each, and the job that runs on them.

    The job's program runs in the folder, and appends a JSON object to `steps` there for each step.
    """

    def __init__(self, folder: Path, settings: dict[str, str], hosts: list, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.agent = Path(settings["PRTE_MCA_plm_ssh_agent"])
        self._hosts = dict(enumerate(hosts, 1))
        self._stack = stack
        settings.pop("PRTE_MCA_prte_default_hostfile")
        # All hosts would bind their rank to the same core.
        self.environment = {**os.environ, **settings, "PRTE_MCA_hwloc_default_binding_policy": "none"}
        self.environment |= {"HYDRA_LAUNCHER": "ssh", "HYDRA_LAUNCHER_EXEC": str(self.agent), "HYDRA_IFACE": "bridge"}
        self.environment |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0"}
        # MPICH's UCX would see the devices of the real machine, and use shared memory between hosts.
        self.environment |= {"UCX_TLS": "self,tcp", "UCX_NET_DEVICES": "eth0"}
        stack.callback(lambda: [self.thaw(number) for number in self._hosts])

    def list(self, *numbers: int) -> None:
        """Let the discovery script print these hosts."""
        (self.folder / "new").write_text("".join(f"host{number}:1\n" for number in numbers))
        (self.folder / "new").rename(self.folder / "hosts")

    def launch(self, options: str, *program: object, **environment: str) -> None:
        command = ["hvd-gossip", "launch", "--host-discovery-script", "cat hosts", *options.split(), *map(str, program)]
        self.process = self.start(command, **environment)

    def start(self, command, **environment: str) -> subprocess.Popen:
        """Start a process in the folder, and end it with the hosts."""
        with (self.folder / "output").open("a") as output:
            streams = {"stdout": output, "stderr": output}
            process = subprocess.Popen(command, cwd=self.folder, env=self.environment | environment, **streams)
        self._stack.callback(process.wait)
        self._stack.callback(process.send_signal, signal.SIGHUP)
        return process

    @property
    def output(self) -> str:
        return (self.folder / "output").read_text(errors="replace")

    @property
    def steps(self) -> list[dict]:
        path = self.folder / "steps"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def wait_for(self, condition: Callable[[], bool]) -> None:
        def holds() -> bool:
            has_ended = self.process.poll() is not None
            assert condition() or not has_ended, f"the job has ended\n{self.output}"
            return condition()

        try:
            nodes.wait_for(holds, "", SECONDS)
        except TimeoutError:
            raise TimeoutError(f"the job hangs\n{self.output}") from None

    def wait_for_steps(self, size: int, count: int = 12) -> None:
        """Wait until the job has taken some more steps with so many ranks."""
        before = len(self.steps)
        self.wait_for(lambda: sum(step["size"] == size for step in self.steps[before:]) >= count)

    def finish(self) -> int:
        """Let the program end after its epoch, and return the status of the job."""
        (self.folder / "end").touch()
        self.wait_for(lambda: self.process.poll() is not None)
        return self.process.returncode

    def _first_process(self, number: int) -> str:
        return (self.agent.with_name(f"host{number}") / "process").read_text()

    def processes(self, number: int) -> list[int]:
        """Return the processes of a host, oldest first."""
        found = []
        with contextlib.suppress(OSError):
            namespace = Path(f"/proc/{self._first_process(number)}/ns/pid").readlink()
            for path in Path("/proc").glob("[0-9]*") if self._hosts[number].poll() is None else ():
                with contextlib.suppress(OSError):
                    if (path / "ns/pid").readlink() == namespace:
                        found.append((int(status_of(int(path.name))[19]), int(path.name)))
        return [pid for _, pid in sorted(found)]

    def ranks(self, number: int) -> list[int]:
        """Return the processes of a host that have loaded MPI."""
        found = []
        for pid in self.processes(number):
            with contextlib.suppress(OSError):
                found += [pid] * ("mpi4py/MPI" in Path(f"/proc/{pid}/maps").read_text())
        return found

    def memory(self, number: int) -> Path:
        return Path(f"/proc/{self._first_process(number)}/root/dev/shm")

    def signal_ranks(self, number: int, kind: int) -> None:
        send(self.ranks(number), kind)

    def freeze(self, number: int) -> None:
        send(self.processes(number), signal.SIGSTOP)

    def thaw(self, number: int) -> None:
        processes = self.processes(number)
        parents = []
        for pid in processes:
            # nsenter stops with its child.
            with contextlib.suppress(OSError):
                parent = int(status_of(pid)[1])
                parents += [parent] * (Path(f"/proc/{parent}/comm").read_text() == "nsenter\n")
        send(processes + parents, signal.SIGCONT)

    def kill(self, number: int) -> None:
        self._hosts[number].kill()
        self._hosts[number].wait()

    def revive(self, number: int) -> None:
        self._hosts[number] = nodes.start_host(number, self.agent, self._stack)


def status_of(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def send(processes: list[int], kind: int) -> None:
    for pid in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, kind)


@contextlib.contextmanager
def cluster(count: int, folder: Path) -> Iterator[Cluster]:
    """Start so many hosts, and end them with the job."""
    with nodes.hosts(count, 1) as (settings, started), contextlib.ExitStack() as stack:
        yield Cluster(folder, settings, started, stack)
