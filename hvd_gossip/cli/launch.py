"""The command that starts ranks on the machine at hand: srun, jsrun, flux run or mpirun.

The batch system tells by its environment variables which one fits. Nothing here imports torch or MPI.
"""

from __future__ import annotations

import importlib.util
import math
import os
import re
import shutil
import signal
import sys
import warnings
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from hvd_gossip.cli import remote
from hvd_gossip.cli.hosts import batch_hostfile, prepare_hostfile, read_hosts
from hvd_gossip.cli.mpirun import mpi_family, mpirun_kind, mpirun_version
from hvd_gossip.cli.mpirun_commands import MPIRUN_COMMANDS
from hvd_gossip.cli.ranks import Ranks
from hvd_gossip.cli.supervisor import Supervisor
from hvd_gossip.comm.runtime.launcher import writable_temporary_folder
from hvd_gossip.comm.runtime.placement_check import request_variable, requires_gpus

__all__ = [
    "LAUNCHERS",
    "RANK_COMMANDS",
    "Ranks",
    "check_programs",
    "choose_launcher",
    "command_line",
    "hostfile",
    "killing_signals",
    "launcher_of",
    "prepare_srun",
    "program_words",
    "start",
    "with_hostfile",
]

KEEP_REPLACEMENTS = ("--prtemca", "state_base_recoverable", "1")
"""Options with which Open MPI's launcher treats ranks that are started later as all others."""
RANK_COMMANDS = ("train", "bench", "doctor")
"""Subcommands of hvd-gossip that run on all ranks of a job."""
RANK_VARIABLES = {
    "Open MPI": tuple(f"OMPI_COMM_WORLD_{name}" for name in ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE")),
    "MPICH": ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    "srun": ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID"),
    "jsrun": ("JSM_NAMESPACE_RANK", "JSM_NAMESPACE_SIZE", "JSM_NAMESPACE_LOCAL_RANK", "JSM_NAMESPACE_LOCAL_SIZE"),
    "flux": ("FLUX_TASK_RANK", "FLUX_JOB_SIZE", "FLUX_TASK_LOCAL_ID"),
}


def choose_launcher(environment: Mapping[str, str]) -> str:
    """Return the name of the launcher that belongs to the batch job around this process, `mpirun` if there is none.

    Example:
        >>> choose_launcher({"SLURM_JOB_ID": "7"}), choose_launcher({})
        ('srun', 'mpirun')
    """
    # LSF starts jobs by jsrun only on the machines of IBM that have this variable too. Flux may run inside of Slurm.
    variables = {"FLUX_URI": "flux", "SLURM_JOB_ID": "srun", "CSM_ALLOCATION_ID": "jsrun"}
    return next((launcher for variable, launcher in variables.items() if environment.get(variable)), "mpirun")


def command_line(
    program: Sequence[str], ranks: Ranks, environment: Mapping[str, str], launcher: str | None = None
) -> list[str]:
    """Return the words of the command that starts a program on several ranks.

    Args:
        program: a subcommand of hvd-gossip that runs on all ranks, or any other program, with its arguments.
        ranks: the number of ranks and what each of them gets.
        environment: the environment variables of the batch job.
        launcher: one of `LAUNCHERS`; the one of the batch job when left out.

    Raises:
        ValueError: the program is missing, or the number of ranks where the launcher needs it.

    Example:
        >>> command_line(["train", "--graph", "ring"], Ranks(8), {"SLURM_JOB_ID": "7"})
        ['srun', '--mpi=pmix', '--ntasks=8', 'hvd-gossip', 'train', '--graph', 'ring']
    """
    words = program_words(program)
    name = launcher or choose_launcher(environment)
    if goes_on(words) and name == "srun" and launcher is None:
        # Slurm ends a step with the first rank that dies.
        name = "mpirun"
    command = LAUNCHERS[name](ranks, environment)
    if goes_on(words) and name == "mpirun":
        command = outlive_failures(command, ranks, environment, words)
    command += placement_variables(name, ranks, words)
    if words[0] != "hvd-gossip":
        command += horovod_variables(name, environment)
    return [*command, *words]


def program_words(program: Sequence[str]) -> list[str]:
    """Return the command that each rank runs, given the program as the user has written it.

    Raises:
        ValueError: the program is missing.
    """
    words = list(program[1:] if program[:1] == ["--"] else program)
    if not words:
        raise ValueError(f"The program to launch is missing. Specify {', '.join(RANK_COMMANDS)}, or any other program.")
    return ["hvd-gossip", *words] if words[0] in RANK_COMMANDS else words


def placement_variables(launcher: str, ranks: Ranks, program: Sequence[str]) -> list[str]:
    """Return the words before a program that let the ranks check their placement, and hide GPUs they must not use."""
    # With --device cuda, a missing GPU is an error, which needs no warning before it.
    gpus = None if requires_gpus(program) else ranks.gpus
    request = request_variable(ranks.per_node, ranks.cores, gpus)
    variables = [request] if request else []
    if launcher == "mpirun" and ranks.gpus == 0:
        # mpirun assigns no GPUs. ROCm reads this variable too.
        variables.append("CUDA_VISIBLE_DEVICES=")
    return ["env", *variables] if variables else []


def horovod_variables(launcher: str, environment: Mapping[str, str]) -> list[str]:
    """Return the words before a program that set `HOROVOD_RANK` and its relatives. `hvd.init` adds the others."""
    kind = mpi_family(mpirun_version(environment)) if launcher == "mpirun" else launcher
    if kind not in RANK_VARIABLES:
        return []
    pairs = zip(("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE"), RANK_VARIABLES[kind], strict=False)
    # Unlike a shell, env expands variables without dropping exported functions or reading any file.
    return ["env", "-S", " ".join(f"HOROVOD_{name}=${{{source}}}" for name, source in pairs)]


def goes_on(program: Sequence[str], choice: str = "continue|replace") -> bool:
    """Return whether the ranks of a program go on when others die, or do so in a certain way."""
    return re.search(rf" --on_failure[ =]({choice})\b", " ".join(program)) is not None


def outlive_failures(
    command: Sequence[str], ranks: Ranks, environment: Mapping[str, str], program: Sequence[str]
) -> list[str]:
    """Return a command of mpirun that does not end the job with the first rank that dies, nor with a host if it can.

    Raises:
        ValueError: the mpirun is not Open MPI's.
    """
    kind = mpirun_kind(mpirun_version(environment))
    if kind not in ("Open MPI", None):
        raise ValueError(
            f"--on_failure continue and replace require Open MPI 5 or newer, but mpirun belongs to {kind}. Use "
            "--max_restarts instead."
        )
    name, *options = command
    tolerant = [name, "--with-ft", "ulfm"]
    has_hosts = hostfile(ranks, environment) or ranks.hosts or environment.get("SLURM_JOB_ID")
    if goes_on(program, "replace"):
        # MPI starts new ranks on the hosts of their daemons.
        return [*(guard_daemons(tolerant, environment) if has_hosts else tolerant), *KEEP_REPLACEMENTS, *options]
    if has_hosts:
        return [*tolerant, *remote.daemon_options(environment), *options, *remote.RANK]
    return [*tolerant, *options]


def guard_daemons(command: list[str], environment: Mapping[str, str]) -> list[str]:
    """Return a command of mpirun with which it and its daemons load `daemon_guard.c`, or warn that they cannot."""
    path = getattr(importlib.util.find_spec("hvd_gossip.cli._daemon_guard"), "origin", "")
    # Neither the loader nor mpirun knows quotes.
    if not re.fullmatch(r"[\w/.+@-]+", path):
        cure = "in a folder without spaces or special characters" if path else "with a C compiler"
        warnings.warn(f"Open MPI's daemons may crash when new ranks join. Install hvd_gossip {cure}.", stacklevel=1)
        return command
    preload = "LD_PRELOAD=" + ":".join([*environment.get("LD_PRELOAD", "").split(), path])
    daemon = environment.get("PRTE_MCA_prte_launch_agent", "prted")
    return ["env", preload, *command, "--prtemca", "prte_launch_agent", f"env {preload} {daemon}"]


def launcher_of(words: Sequence[str]) -> str:
    """Return the launcher that a command of `command_line` starts."""
    return next(word for word in words if word != "env" and "=" not in word)


def srun(ranks: Ranks, environment: Mapping[str, str]) -> list[str]:
    """Return Slurm's launcher with its options."""
    # Without an interface for MPI each process would believe to be alone.
    interface = [] if environment.get("SLURM_MPI_TYPE") else ["--mpi=pmix"]
    # In a shell that srun itself has started, a second step would wait for the cores of the first for ever. The same is
    # true after a step on a node that has died.
    overlap = ["--overlap"] if environment.get("SLURM_STEP_ID") or ranks.hosts else []
    # srun does not take over the number of cores that sbatch was given.
    cores = ranks.cores or environment.get("SLURM_CPUS_PER_TASK")
    nodes = {"nodes": len(ranks.hosts), "nodelist": ",".join(ranks.hosts)} if ranks.hosts else {}
    if ranks.n and ranks.per_node and not nodes:
        # In a job with more nodes, srun would spread the ranks over all of them.
        nodes = {"nodes": math.ceil(ranks.n / ranks.per_node)}
    options = {"ntasks": ranks.n, "ntasks-per-node": ranks.per_node, "cpus-per-task": cores, **nodes}
    return ["srun", *interface, *overlap, *flags({**options, **slurm_gpus(ranks, environment)})]


def slurm_gpus(ranks: Ranks, environment: Mapping[str, str]) -> dict[str, int | None]:
    """Return srun's options for GPUs. With `--gpus-per-task`, NCCL could not reach the other GPUs of a rank's node."""
    if not ranks.gpus:
        return {"gpus-per-task": ranks.gpus}
    if ranks.per_node:
        return {"gpus-per-node": ranks.gpus * min(ranks.per_node, ranks.n or ranks.per_node)}
    n = ranks.n or int(environment.get("SLURM_NTASKS", 0))
    if n and "SLURM_GPUS_PER_NODE" not in environment:
        return {"gpus": ranks.gpus * n}
    # srun inherits that variable, which a total could contradict. By default, it starts one rank on each node.
    nodes = len(ranks.hosts) or int(environment.get("SLURM_JOB_NUM_NODES", 1))
    even = max(1, math.ceil(n / nodes))
    # It may also place the ranks unevenly, so they get all GPUs of the job unless these are too few.
    owned = environment.get("SLURM_GPUS_PER_NODE", "").rpartition(":")[2]
    return {} if owned.isdigit() and int(owned) >= ranks.gpus * even else {"gpus-per-node": ranks.gpus * even}


def prepare_srun(ranks: Ranks, environment: MutableMapping[str, str]) -> list[str]:
    """Change the variables that srun reads, and return the words before a command that would do the same."""
    words = []
    for name in ("SLURM_GPUS_PER_TASK", "SLURM_TRES_PER_TASK"):
        if ranks.gpus and name in environment:
            del environment[name]
            words += ["-u", name]
    if "SLURM_PMIX_FENCE" not in environment:
        # With Slurm's default, a rank can get a message while it is still in MPI_Init, and crash.
        environment["SLURM_PMIX_FENCE"] = "ring"
        words.append("SLURM_PMIX_FENCE=ring")
    # srun would answer the first Ctrl-C with a status report, and not pass it on.
    environment.setdefault("SLURM_DISABLE_STATUS", "1")
    return ["env", *words] if words else []


def jsrun(ranks: Ranks, environment: Mapping[str, str]) -> list[str]:
    """Return the launcher of IBM's machines, with one GPU per rank unless told otherwise.

    Raises:
        ValueError: the number of ranks is missing.
    """
    if ranks.n is None:
        raise ValueError("jsrun needs the number of ranks. Set it with -n.")
    gpus = 1 if ranks.gpus is None else ranks.gpus
    options = {"nrs": ranks.n, "rs_per_host": ranks.per_node}
    tasks = 1
    if gpus and ranks.per_node and ranks.n % ranks.per_node == 0:
        # A rank sees the GPUs of its resource set.
        tasks = ranks.per_node
        options = {"nrs": ranks.n // tasks, "rs_per_host": 1}
    options |= {"tasks_per_rs": tasks, "gpu_per_rs": tasks * gpus, "cpu_per_rs": ranks.cores and tasks * ranks.cores}
    # Without binding to all its cores, a rank would run its threads on one of them.
    binding = f"packed:{ranks.cores}" if ranks.cores else None
    if tasks > 1 and not ranks.cores:
        # By default a resource set has a single core, which all ranks of the node would share.
        return ["jsrun", *flags({**options, "cpu_per_rs": "ALL_CPUS", "bind": "rs"})]
    return ["jsrun", *flags({**options, "bind": binding})]


def flux(ranks: Ranks, environment: Mapping[str, str]) -> list[str]:
    """Return Flux's launcher with its options.

    Raises:
        ValueError: the number of ranks is missing.
    """
    if ranks.n is None:
        raise ValueError("flux run needs the number of ranks. Set it with -n.")
    nodes = -(-ranks.n // ranks.per_node) if ranks.per_node else None
    options = {"nodes": nodes, "ntasks": ranks.n, "cores-per-task": ranks.cores, "gpus-per-task": ranks.gpus}
    return ["flux", "run", *flags(options), *(["-o", "pmi=pmix"] if needs_pmix(environment) else [])]


def needs_pmix(environment: Mapping[str, str]) -> bool:
    """Return whether the MPI may be Open MPI 5 or newer, as in our containers, which knows no other PMI than PMIx."""
    version = mpirun_version(environment)
    if mpi_family(version) is None:
        # Cray's MPICH has no mpirun.
        return "CRAY_MPICH_DIR" not in environment
    return mpi_family(version) == "Open MPI" and not re.search(r"\(Open MPI\) [1-4]\.", version)


def mpirun(ranks: Ranks, environment: Mapping[str, str]) -> list[str]:
    """Return MPI's own launcher, with the nodes of the batch job; each rank sees all GPUs of its node."""
    # Many installations of Open MPI are built without support of PBS and LSF; Slurm is always supported.
    ranks = replace(ranks, hostfile=hostfile(ranks, environment))
    return MPIRUN_COMMANDS[mpirun_kind(mpirun_version(environment))](ranks, environment)


def hostfile(ranks: Ranks, environment: Mapping[str, str]) -> str | None:
    """Return the file with the hosts for mpirun, or None where it needs none."""
    return ranks.hostfile or batch_hostfile(environment)


def with_hostfile(ranks: Ranks, environment: Mapping[str, str], launcher: str) -> Ranks:
    """Return the ranks with a host file that mpirun reads as it is meant.

    Raises:
        ValueError: the host file is invalid, or has too few hosts.
    """
    if launcher == "mpirun" and (path := hostfile(ranks, environment)):
        prepared = prepare_hostfile(path, environment)
        check_host_count(ranks, path)
        return replace(ranks, hostfile=prepared)
    if ranks.hostfile:
        warnings.warn(f"{launcher} ignores --hostfile. Add --launcher mpirun to use it.", stacklevel=1)
    return ranks


def check_host_count(ranks: Ranks, path: str) -> None:
    """Check that the ranks fit on the hosts of a file. Hydra would put the remaining ranks on the first hosts again."""
    names = {host.name for host in read_hosts(Path(path).expanduser())}
    # Open MPI's relative names, such as +e, can stand for several hosts.
    if not ranks.n or not ranks.per_node or any(name.startswith("+") for name in names):
        return
    needed = math.ceil(ranks.n / ranks.per_node)
    if needed > len(names):
        raise ValueError(
            f"-n {ranks.n} with --ranks_per_node {ranks.per_node} needs {needed} hosts, but {path} lists {len(names)}."
        )


def flags(options: Mapping[str, object]) -> list[str]:
    """Return options as words, without those that are None.

    Example:
        >>> flags({"ntasks": 8, "nodes": None})
        ['--ntasks=8']
    """
    return [f"--{name}={value}" for name, value in options.items() if value is not None]


def start(words: list[str], program: str) -> NoReturn:
    """Run a launcher, and exit with its status; the arguments are those of `check_programs`."""
    check_programs(words, program)
    if hidden := killing_signals(words):
        sys.exit(Supervisor(hidden).run(words))
    # Other launchers pass Ctrl-C on to the ranks, and replace this process so that all signals reach them.
    with writable_temporary_folder():
        os.execvp(words[0], words)


def killing_signals(words: Sequence[str]) -> tuple[int, ...]:
    """Return the signals on which a command of `command_line` kills its ranks before they can save."""
    launcher = launcher_of(words)
    if launcher == "mpirun" and mpirun_kind(mpirun_version(os.environ)) == "Open MPI":
        return signal.SIGINT, signal.SIGTERM
    return (signal.SIGTERM,) if launcher == "srun" else ()


def check_programs(words: list[str], program: str) -> None:
    """Check that a launcher and its program can be started.

    Args:
        words: the launcher and its arguments.
        program: the program that the launcher starts.

    Raises:
        ValueError: the launcher or the program is not there.
    """
    if shutil.which(name := launcher_of(words)) is None:
        raise ValueError(f"{name} is not on the PATH. Load its module, or choose another launcher with --launcher.")
    if program not in RANK_COMMANDS and shutil.which(program) is None:
        raise ValueError(f"unknown program '{program}': expected {', '.join(RANK_COMMANDS)}, or a program on the PATH")


LAUNCHERS: dict[str, Callable[[Ranks, Mapping[str, str]], list[str]]] = {
    "srun": srun,
    "jsrun": jsrun,
    "flux": flux,
    "mpirun": mpirun,
}
"""The launchers by name; each returns its own words of the command."""
