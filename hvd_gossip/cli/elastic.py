"""`hvd-gossip launch` with Horovod's elastic options: their checks, and the commands that start agents and ranks."""

from __future__ import annotations

import math
import os
import re
import secrets
import shlex
import shutil
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from hvd_gossip.cli import launch, remote, restarts
from hvd_gossip.cli.hosts import format_hosts, read_hosts
from hvd_gossip.cli.launch import Ranks
from hvd_gossip.cli.mpirun import mpi_family, mpirun_kind, mpirun_version
from hvd_gossip.comm.runtime.launcher import writable_temporary_folder
from hvd_gossip.membership import link, preloader
from hvd_gossip.membership.commits import list_commits
from hvd_gossip.membership.decisions import Limits
from hvd_gossip.membership.discovery import Discovery
from hvd_gossip.membership.driver import Driver
from hvd_gossip.membership.hosts import LOCAL_HOST, Host, count_slots, merge_hosts, usable_hosts
from hvd_gossip.utils.private_files import check_owner, is_private

__all__ = ["is_elastic", "run"]

OPTIONS = (
    "min_np",
    "max_np",
    "host_discovery_script",
    "slots_per_host",
    "reset_limit",
    "blacklist_cooldown_range",
    "elastic_timeout",
    "commit_folder",
)
STALL_VARIABLE = "HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS"
MIN_STALL_SECONDS = 2.0
"""Agents report twice a second."""
SETS_VARIABLES = re.compile(r"environ\[[^\n]*\]\s*=[^=]|environ\.(setdefault|update)|putenv|load_dotenv")


def is_elastic(arguments: Any) -> bool:
    """Return whether the arguments of `launch` ask for an elastic job."""
    return any(arguments[name] is not None for name in OPTIONS)


def run(arguments: Any, ranks: Ranks) -> int:
    """Run an elastic job, and return its exit status.

    Raises:
        ValueError: the arguments contradict each other, or the first call of the discovery script fails.
    """
    program = restarts.make_elastic([word for index, word in enumerate(arguments.program) if index or word != "--"])
    limits = read_limits(arguments, program)
    words = launch.command_line(program, Ranks(limits.first), os.environ, "mpirun")
    slots = arguments.slots_per_host or arguments.ranks_per_node
    discovery = None
    if script := arguments.host_discovery_script:
        # Horovod passes the text to a shell too, which would not look in the working directory.
        discovery = Discovery(shlex.quote(str(Path(script).absolute())) if Path(script).is_file() else script, slots)
    lines = discovery.lines if discovery else {host.name: host for host in fixed_hosts(ranks, slots, limits)}
    hosts = discovery.find() if discovery else count_slots(list(lines.values()), slots)
    with writable_temporary_folder(), tempfile.TemporaryDirectory(prefix="hvd_gossip-hosts-") as folder:
        commands = Commands(program, replace(ranks, per_node=None), limits, Path(folder), lines)
        if arguments.dry_run:
            print(shlex.join(commands.shown(limits.capped(hosts))))
            return 0
        launch.check_programs(words, program[0])
        commit_folder = None
        if arguments.commit_folder:
            commit_folder = prepare_commit_folder(Path(arguments.commit_folder))
            commands.environment[link.COMMIT_FOLDER] = str(commit_folder)
        return Driver(limits, commands, commit_folder).run(hosts, discovery)


def read_limits(arguments: Any, program: Sequence[str]) -> Limits:
    if arguments.max_restarts:
        raise ValueError("--max_restarts cannot be combined with the elastic options. Use --reset-limit instead.")
    if arguments.launcher not in (None, "mpirun"):
        raise ValueError(f"Elastic jobs are started by mpirun, not by {arguments.launcher}. Remove --launcher.")
    if arguments.host_discovery_script and arguments.hostfile:
        raise ValueError("--hostfile cannot be combined with --host-discovery-script. Remove one of them.")
    if launch.goes_on(program, "replace"):
        raise ValueError("--on_failure replace cannot be combined with the elastic options. Use continue instead.")
    least = arguments.min_np or arguments.n
    if least is None:
        raise ValueError("An elastic job needs its least number of ranks. Set it with --min-np or -np.")
    first = arguments.n or least
    most = arguments.max_np or math.inf
    if not least <= first <= most:
        given = {"--min-np": arguments.min_np, "-np": arguments.n, "--max-np": arguments.max_np}
        numbers = " and ".join(f"{flag} {value}" for flag, value in given.items() if value)
        raise ValueError(f"Expected --min-np <= -np <= --max-np, but got {numbers}.")
    cooldown = arguments.blacklist_cooldown_range
    if cooldown and cooldown[0] > cooldown[1]:
        raise ValueError("--blacklist-cooldown-range needs the smaller number first, as in 60 300.")
    timeout = arguments.elastic_timeout or seconds_in("HOROVOD_ELASTIC_TIMEOUT", "600")
    stall = seconds_in(STALL_VARIABLE, restarts.STALL_SHUTDOWN_SECONDS)
    return Limits(
        first=first,
        least=least,
        most=most,
        resets=math.inf if arguments.reset_limit is None else arguments.reset_limit,
        cooldown=(cooldown[0], cooldown[1]) if cooldown else None,
        timeout=timeout,
        stall=max(stall, MIN_STALL_SECONDS),
        is_tolerant=launch.goes_on(program),
    )


def seconds_in(variable: str, default: str) -> float:
    text = os.environ.get(variable, default)
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{variable} must be a number of seconds, but got {text!r}.") from None


def fixed_hosts(ranks: Ranks, slots: int | None, limits: Limits) -> list[Host]:
    """Return the hosts of the host file or of the batch job, or else this host."""
    if path := launch.hostfile(ranks, os.environ):
        lines = usable_hosts(read_hosts(Path(path).expanduser()))
        return merge_hosts([host._replace(slots=host.slots or slots or host.limit or 1) for host in lines])
    names = restarts.list_hosts(ranks, os.environ) or [LOCAL_HOST]
    return [Host(name, slots or math.ceil(limits.first / len(names))) for name in names]


def prepare_commit_folder(path: Path) -> Path:
    folder = path.expanduser().resolve()
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not any(folder.iterdir()):
            folder.chmod(0o700)
    except OSError as error:
        raise ValueError(f"--commit-folder {path} cannot be used: {error.strerror}.") from error
    if not is_private(folder):
        raise ValueError(f"Other users have access to --commit-folder {path}. Run chmod 700 on it, or name a new one.")
    for commit in list_commits(folder):
        check_owner(folder / commit.name)
    return folder


class Commands:
    """Builds the commands of an elastic job; see `hvd_gossip.membership.driver.Commands`.

    Args:
        program: with its arguments.
        ranks: what each rank gets.
        limits: of the job.
        folder: for host files.
        lines: of the hosts, with their users and ports.

    Attributes:
        environment: of mpirun, which passes it on.
    """

    def __init__(
        self, program: Sequence[str], ranks: Ranks, limits: Limits, folder: Path, lines: Mapping[str, Host]
    ) -> None:
        self._lines = lines
        self._ranks = ranks
        self._folder = folder
        self._family = mpi_family(mpirun_version())
        self._kind = mpirun_kind(mpirun_version())
        self._silence = limits.stall + 2 * limits.timeout
        job = secrets.token_hex(8)
        # The launcher ends a stalled attempt itself, once it knows which host to drop.
        self.environment = {**os.environ, link.JOB: job, STALL_VARIABLE: str(3 * limits.stall + 30)}
        self._program = list(program)
        command = preloaded_command(program)
        self._preloads = command is not None
        if command:
            prefix = f"{link.MEMORY}/{link.PREFIX}{job}"
            self._program = [sys.executable, "-I", "-S", preloader.__file__, prefix, *command]

    def shell(self, host: str) -> list[str]:
        if host == LOCAL_HOST:
            return ["sh", "-c"]
        shell = remote.remote_shell(self.environment, self._family)
        return remote.shell_on(shlex.split(shell), self._lines[host].ssh_arguments())

    def agent(self) -> tuple[str, bytes]:
        words = [sys.executable, "-m", "hvd_gossip.membership.agent", str(self._silence)]
        if self._preloads:
            words.append("preload")
        script = f"{remote.READ_VARIABLES} && cd {shlex.quote(str(Path.cwd()))} && exec {shlex.join(words)}"
        return f"exec sh -c {shlex.quote(script)}", remote.encode_variables(self.environment)

    def ranks(self, attempt: int, hosts: Mapping[str, int]) -> tuple[list[str], dict[str, str]]:
        path = self._folder / f"hosts-{attempt}"
        lines = [Host(name) if name == LOCAL_HOST else self._lines[name] for name in hosts]
        path.write_text(format_hosts([line._replace(slots=hosts[line.name]) for line in lines], self._kind))
        ranks = replace(self._ranks, n=sum(hosts.values()), hostfile=str(path))
        environment = {**self.environment, link.ATTEMPT: str(attempt)}
        return launch.command_line(self._program, ranks, environment, "mpirun"), environment

    def shown(self, hosts: Mapping[str, int]) -> list[str]:
        """Return the first command with its hosts in place of their file, which lasts only as long as the job."""
        words, _ = self.ranks(1, hosts)
        place = words.index(str(self._folder / "hosts-1")) - 1
        words[place : place + 2] = ["--host", ",".join(f"{host}:{slots}" for host, slots in hosts.items())]
        return words


def preloaded_command(program: Sequence[str]) -> list[str] | None:
    """Return a program as a command of this Python if it may run in a fork that has imported PyTorch, or else None."""
    # Slurm confines each step to its own GPUs and memory, and a fork would belong to that of the agent.
    if os.environ.get("HVD_GOSSIP_PRELOAD") == "0" or "SLURM_JOB_ID" in os.environ:
        return None
    if program[0] in launch.RANK_COMMANDS:
        return [sys.executable, "-m", "hvd_gossip", *program]
    path = Path(shutil.which(program[0]) or "")
    if path.parent != Path(sys.executable).parent:
        return None
    if path.name == "hvd-gossip":
        return [sys.executable, "-m", "hvd_gossip", *program[1:]]
    words = program[2:] if program[1:2] == ["-u"] else program[1:]
    if not words or not path.samefile(sys.executable) or not Path(words[0]).is_file():
        return None
    # Libraries read many variables when they are imported.
    if SETS_VARIABLES.search(Path(words[0]).read_text(errors="replace")):
        return None
    return list(program)
