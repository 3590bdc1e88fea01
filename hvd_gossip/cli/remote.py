"""Starting ranks on other hosts so that a job of Open MPI outlives the loss of a host.

Open MPI's mpirun starts a daemon on each host, and ends the job when it loses one. Here the daemons of all hosts run
beside mpirun, and start their ranks by ssh or srun. If a host dies, only ranks die, and others can go on. mpirun and
its daemons run this file as a program:

    python remote.py daemon SHELL... -- HOST COMMAND...     # in place of ssh HOST COMMAND...
    python remote.py rank PROGRAM...                        # in place of PROGRAM...
"""

# Each rank has a process that runs this file: it imports nothing that takes time.
from __future__ import annotations

import base64
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

__all__ = ["RANK", "READ_VARIABLES", "daemon_options", "encode_variables", "exported", "remote_shell", "shell_on"]

OF_THIS_HOST = re.compile(r"_|(OLD)?PWD|HOSTNAME|\w*_VISIBLE_DEVICES|SLURM\w*|SSH_\w*|HOROVOD_SECRET_KEY")
"""Variables that other hosts do not get."""
READ_VARIABLES = 'read -r variables && eval "$(echo "$variables" | base64 -d)"'
"""Takes them from the first line of the input. Other users could read them on a command line."""
SSH = "ssh -x -o ServerAliveInterval=5 -o ServerAliveCountMax=3 HOST"
"""The command that runs a text as a shell on a host; it ends when the host does not answer for 15 to 20 seconds."""
SRUN = "srun --quiet --nodes=1 --ntasks=1 --overlap --mem=0 --mpi=none --no-kill --nodelist=HOST sh -c"
"""The same in a job of Slurm."""
SHELL = "HVD_GOSSIP_SHELL"
"""Variable that holds this command for the host of a daemon."""
SCRIPT = """{read_variables} && cd {folder} || exit
exec 3<&0
{command} </dev/null 3<&- &
rank=$!
{{ while read -r number; do kill -"$number" $rank; done; kill -s KILL $rank; }} <&3 >/dev/null 2>&1 &
wait $rank
status=$?
kill $!
exit $status
"""
"""What a host runs: a rank that gets the signals whose numbers it reads, and is killed at the end of its input."""
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGPWR)
THIS = (sys.executable, "-I", "-S", str(Path(__file__).resolve()))
RANK = (*THIS, "rank")
"""Words before a program that start it on the host of its daemon."""


def exported(environment: Mapping[str, str]) -> list[str]:
    """Return the names of the variables that ranks on other hosts get: nearly all, as with horovodrun."""
    return [name for name in environment if name.isascii() and name.isidentifier() and not OF_THIS_HOST.fullmatch(name)]


def encode_variables(environment: Mapping[str, str]) -> bytes:
    """Return the line for `READ_VARIABLES`."""
    # Without `command`, a variable that is read-only would end the shell.
    lines = [f"command export {name}={shlex.quote(environment[name])} 2>/dev/null" for name in exported(environment)]
    return base64.b64encode(os.fsencode("\n".join([*lines, "true"]))) + b"\n"


def remote_shell(environment: Mapping[str, str], family: str | None = None) -> str:
    """Return the command that runs a text as a shell on HOST, as the mpirun of this family of MPI would."""
    variables = ["HYDRA_LAUNCHER_EXEC"] if family == "MPICH" else ["PRTE_MCA_plm_ssh_agent", "OMPI_MCA_plm_rsh_agent"]
    for variable in variables:
        if agent := environment.get(variable):
            return f"{agent} HOST"
    return SRUN if environment.get("SLURM_JOB_ID") else SSH


def shell_on(shell: Sequence[str], arguments: Sequence[str]) -> list[str]:
    """Return the words of that command for the host that ssh reaches with these arguments."""
    host = arguments[-1].rpartition("@")[2]
    return [part for word in shell for part in (arguments if word == "HOST" else [word.replace("HOST", host)])]


def daemon_options(environment: Mapping[str, str]) -> list[str]:
    """Return the options with which mpirun keeps the daemons of all hosts beside it."""
    settings = {
        "plm": "ssh",
        "plm_ssh_agent": " ".join([*THIS, "daemon", remote_shell(environment), "--"]),
        "pmix_remote_connections": "1",
    }
    options = [word for name, value in settings.items() for word in ("--prtemca", name, value)]
    # By default ranks read what their daemon knows from shared memory, which other hosts do not see.
    return [*options, "--pmixmca", "gds", "hash"]


def run_daemon(words: Sequence[str]) -> int:
    """Become the daemon of a host, or return the status of a shell that cannot reach the host."""
    end = words.index("--")
    words = list(words)
    port = []
    if "-p" in words[end:]:
        index = words.index("-p", end)
        port = [words.pop(index), words.pop(index)]
    # mpirun puts options of ssh before the host.
    first = next(index for index in range(end + 1, len(words)) if not words[index].startswith("-"))
    shell = shell_on(words[:end], [*port, words[first]])
    host = words[first].rpartition("@")[2]
    # Without this trial the other ranks would wait for those of this host.
    status = subprocess.run([*shell, "true"], stdin=subprocess.DEVNULL, check=False).returncode
    if status == 0:
        # A daemon asks the system for the name of its host, unless it believes to be started by Slurm.
        os.environ |= {SHELL: shlex.join(shell), "SLURM_NODEID": "0", "SLURMD_NODENAME": host}
        os.environ.setdefault("SLURM_JOBID", "0")
        command = " ".join(words[first + 1 :]).replace('--prtemca ess "env"', '--prtemca ess "slurm"')
        os.execvp("sh", ["sh", "-c", command])
    return status


def run_rank(program: Sequence[str]) -> int:
    """Run a rank on the host of its daemon, hand signals on to it, and return its exit status."""
    if SHELL not in os.environ:
        os.execvp(program[0], list(program))
    command = [*shlex.split(os.environ[SHELL]), remote_command(program)]
    # mpirun signals the whole process group, and ssh would end.
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as process:
        assert process.stdin is not None
        pipe = process.stdin.fileno()
        with suppress(BrokenPipeError):
            os.write(pipe, encode_variables(os.environ))
        for name in SIGNALS:
            signal.signal(name, lambda number, _: forward_signal(number, pipe))
        status = process.wait()
        # A signal that comes now must not take the place of the rank's exit status.
        for name in SIGNALS:
            signal.signal(name, signal.SIG_IGN)
    if status < 0 or status > 128:
        # Open MPI tells the other ranks of one that a signal has ended, but not of one that exits.
        os.kill(os.getpid(), signal.SIGKILL)
    return status


def forward_signal(number: int, pipe: int) -> None:
    """Send the number of a signal to the shell of a rank, unless that has ended."""
    with suppress(BrokenPipeError):
        os.write(pipe, f"{number}\n".encode())


def remote_command(program: Sequence[str]) -> str:
    """Return the command, for any shell, that runs a program as it would run here."""
    folder = shlex.quote(str(Path.cwd()))
    script = SCRIPT.format(read_variables=READ_VARIABLES, folder=folder, command=shlex.join(["env", *program]))
    return f"exec sh -c {shlex.quote(script)}"


if __name__ == "__main__":
    sys.exit({"daemon": run_daemon, "rank": run_rank}[sys.argv[1]](sys.argv[2:]))
