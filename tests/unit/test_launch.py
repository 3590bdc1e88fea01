"""The command that starts ranks in jobs of Slurm, LSF, PBS and Flux, and without a batch system."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import time
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st

from hvd_gossip.cli import main as cli, remote
from hvd_gossip.cli.commands import COMMANDS, SINGLE_PROCESS_COMMANDS
from hvd_gossip.cli.launch import KEEP_REPLACEMENTS, LAUNCHERS, RANK_COMMANDS, Ranks, command_line, launcher_of, start
from hvd_gossip.cli.main import main
from hvd_gossip.cli.supervisor import Supervisor
from hvd_gossip.comm.runtime.launcher import RANK, REMOTE_SHELL, SIZE
from hvd_gossip.utils.compiled import load_library

# Slurm's variables were recorded in jobs of Slurm 22.05; those of the others are what their manuals describe.
SBATCH = {
    "SLURM_JOB_ID": "1",
    "SLURM_JOB_NODELIST": "node[1-2]",
    "SLURM_JOB_NUM_NODES": "2",
    "SLURM_LOCALID": "0",
    "SLURM_NTASKS": "4",
    "SLURM_NTASKS_PER_NODE": "2",
    "SLURM_PROCID": "0",
    "SLURM_TASKS_PER_NODE": "2(x2)",
}
SCRIPTS = Path(__file__).parents[2] / "mpi_scripts" / "launchers"
SRUN_SHELL = {**SBATCH, "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "1"}
SUMMIT = {
    "CSM_ALLOCATION_ID": "1234",
    "LSB_JOBID": "99",
    "LSB_DJOB_HOSTFILE": "/tmp/99.hostfile",
    "LSB_MCPU_HOSTS": "batch5 1 h41n03 42 h41n04 42",
}
LSF = {
    "PATH": "/venv/bin:/bin",
    "HOME": "/home/me",
    "LSB_JOBID": "99",
    "LSB_DJOB_HOSTFILE": "/tmp/99.hostfile",
    "LSB_MCPU_HOSTS": "host1 4 host2 4",
}
PBS = {
    "OMP_NUM_THREADS": "2",
    "HVD_GOSSIP_STALL_CHECK_TIME_SECONDS": "9",
    "PBS_JOBID": "7.server",
    "PBS_NODEFILE": "/var/spool/pbs/aux/7.server",
    "PBS_NUM_PPN": "4",
}
FLUX = {"FLUX_URI": "local:///run/flux/local", "SLURM_JOB_ID": "1"}


@pytest.fixture(autouse=True)
def _unknown_mpi(monkeypatch):
    monkeypatch.setattr("hvd_gossip.cli.launch.mpirun_version", lambda environment: "")


def without_request(words):
    """Return a command without the variable that tells the ranks the options of launch."""
    return re.sub(r" env _HVD_GOSSIP_PLACEMENT=\S+", "", shlex.join(words))


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_the_ranks_learn_what_was_requested(launcher):
    request = "_HVD_GOSSIP_PLACEMENT=launch:ranks_per_node=4,cores_per_rank=2,gpus_per_rank=1"
    assert command_line(["train"], Ranks(8, 4, 2, 1), {}, launcher)[-4:] == ["env", request, "hvd-gossip", "train"]
    assert "env" not in command_line(["train"], Ranks(8), {}, launcher)


@pytest.mark.parametrize(
    ("environment", "ranks", "expected"),
    [
        ({}, Ranks(8), "mpirun -n 8"),
        ({}, Ranks(), "mpirun"),
        ({}, Ranks(8, 4, 2), "mpirun -n 8 --map-by ppr:4:node:PE=2"),
        ({}, Ranks(8, cores=2), "mpirun -n 8 --map-by slot:PE=2"),
        ({}, Ranks(5, hosts=("a", "b")), "mpirun --host a:3,b:3 -n 5 env"),
        (SBATCH, Ranks(2, hosts=("a", "b")), "srun --mpi=pmix --overlap --ntasks=2 --nodes=2 --nodelist=a,b"),
        (SBATCH, Ranks(), "srun --mpi=pmix"),
        (
            SBATCH,
            Ranks(4, 2, 7, 1),
            "srun --mpi=pmix --ntasks=4 --ntasks-per-node=2 --cpus-per-task=7 --nodes=2 --gpus-per-node=2",
        ),
        (SBATCH, Ranks(2, 4, gpus=1), "srun --mpi=pmix --ntasks=2 --ntasks-per-node=4 --nodes=1 --gpus-per-node=2"),
        ({**SBATCH, "SLURM_CPUS_PER_TASK": "3"}, Ranks(4), "srun --mpi=pmix --ntasks=4 --cpus-per-task=3"),
        ({**SBATCH, "SLURM_MPI_TYPE": "pmi2"}, Ranks(4), "srun --ntasks=4"),
        (SRUN_SHELL, Ranks(1), "srun --mpi=pmix --overlap --ntasks=1"),
        (
            SUMMIT,
            Ranks(12, 6),
            "jsrun --nrs=2 --rs_per_host=1 --tasks_per_rs=6 --gpu_per_rs=6 --cpu_per_rs=ALL_CPUS --bind=rs",
        ),
        (SUMMIT, Ranks(12), "jsrun --nrs=12 --tasks_per_rs=1 --gpu_per_rs=1"),
        (
            SUMMIT,
            Ranks(12, 6, 7, 0),
            "jsrun --nrs=12 --rs_per_host=6 --tasks_per_rs=1 --gpu_per_rs=0 --cpu_per_rs=7 --bind=packed:7",
        ),
        (LSF, Ranks(8), "mpirun --hostfile /tmp/99.hostfile -n 8 env PATH=/venv/bin:/bin"),
        (
            PBS,
            Ranks(8),
            "mpirun --hostfile /var/spool/pbs/aux/7.server -n 8 env OMP_NUM_THREADS=2 "
            "HVD_GOSSIP_STALL_CHECK_TIME_SECONDS=9",
        ),
    ],
)
def test_each_batch_system_has_its_command(environment: dict[str, str], ranks: Ranks, expected: str) -> None:
    found = command_line(["train", "--graph", "ring"], ranks, environment)
    assert without_request(found) == f"{expected} hvd-gossip train --graph ring"


@pytest.mark.parametrize(
    ("version", "pmi"),
    [("(Open MPI) 5.0.11", "-o pmi=pmix "), ("no mpirun", "-o pmi=pmix "), ("(Open MPI) 4.1.4", ""), ("HYDRA", "")],
)
def test_flux_speaks_pmix_to_open_mpi_5(monkeypatch: pytest.MonkeyPatch, version: str, pmi: str) -> None:
    monkeypatch.setattr("hvd_gossip.cli.launch.mpirun_version", lambda environment: version)
    found = without_request(command_line(["train"], Ranks(9, 4, 2, 1), FLUX))
    assert found == f"flux run --nodes=3 --ntasks=9 --cores-per-task=2 --gpus-per-task=1 {pmi}hvd-gossip train"


@pytest.mark.parametrize("option", [["--on_failure", "continue"], ["--on_failure=continue"]])
def test_mpirun_leaves_ranks_alone_that_go_on_without_others(option: list[str]) -> None:
    assert command_line(["train", *option], Ranks(2), {})[:5] == ["mpirun", "--with-ft", "ulfm", "-n", "2"]
    assert "--with-ft" not in command_line(["train", "--on_failure", "abort"], Ranks(2), {})
    words = command_line(["train", "--on_failure=replace"], Ranks(2), {})
    assert words[:6] == ["mpirun", "--with-ft", "ulfm", *KEEP_REPLACEMENTS]


def test_a_rank_knows_the_variable_of_its_remote_shell() -> None:
    assert remote.SHELL == REMOTE_SHELL


@pytest.mark.parametrize(
    ("environment", "hostfile", "shell"),
    [
        ({}, "hosts", "ssh -x -o ServerAliveInterval=5 -o ServerAliveCountMax=3 HOST"),
        ({"PRTE_MCA_plm_ssh_agent": "rsh -4"}, "hosts", "rsh -4 HOST"),
        (
            SBATCH,
            None,
            "srun --quiet --nodes=1 --ntasks=1 --overlap --mem=0 --mpi=none --no-kill --nodelist=HOST sh -c",
        ),
    ],
)
def test_daemons_of_other_hosts_stay_beside_mpirun(environment: dict, hostfile: str | None, shell: str) -> None:
    """Slurm itself would end the ranks of a step together."""
    words = command_line(["train", "--on_failure", "continue"], Ranks(4, hostfile=hostfile), environment)
    assert words[:3] == ["mpirun", "--with-ft", "ulfm"]
    assert words[words.index("plm_ssh_agent") + 1].endswith(f"{shell} --")
    assert words[-5:] == ["rank", "hvd-gossip", "train", "--on_failure", "continue"]


def test_another_launcher_can_be_chosen() -> None:
    assert command_line(["bench"], Ranks(4), SBATCH, "mpirun") == ["mpirun", "-n", "4", "hvd-gossip", "bench"]


@pytest.mark.parametrize("program", [["python", "train.py", "-n", "3"], ["--", "python", "train.py", "-n", "3"]])
def test_any_program_can_be_started(program: list[str]) -> None:
    assert command_line(program, Ranks(2), {})[3:] == ["python", "train.py", "-n", "3"]


@settings(deadline=None)
@given(
    st.lists(st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]))), st.sampled_from([*LAUNCHERS])
)
def test_arguments_survive_a_shell(arguments: list[str], launcher: str) -> None:
    words = command_line(["train", *arguments], Ranks(2), {}, launcher)
    assert words[len(words) - len(arguments) :] == arguments
    assert shlex.split(shlex.join(words)) == words


@pytest.mark.parametrize(
    ("launcher", "program"), [("jsrun", ["train"]), ("flux", ["train"]), ("mpirun", []), ("srun", ["--"])]
)
def test_what_is_missing_is_named(launcher: str, program: list[str]) -> None:
    with pytest.raises(ValueError, match="Set it with -n|Specify train"):
        command_line(program, Ranks(), {}, launcher)


def test_commands_of_all_ranks_are_those_that_do_not_run_in_one_process() -> None:
    assert set(RANK_COMMANDS) == set(COMMANDS) - set(SINGLE_PROCESS_COMMANDS)


@pytest.fixture
def no_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in a shell without a batch job."""
    for name in (*SIZE, *RANK, *SBATCH, *SUMMIT, *PBS, *FLUX):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.usefixtures("no_launcher")
def test_a_dry_run_prints_the_command(capsys: pytest.CaptureFixture) -> None:
    cli.main(["launch", "-n", "8", "--dry_run", "train", "--run", "my run", "-n", "3", "--help"])
    assert capsys.readouterr().out == "mpirun -n 8 hvd-gossip train --run 'my run' -n 3 --help\n"


@pytest.mark.usefixtures("no_launcher")
@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--launcher", "jsrun", "-n", "2", "train"], "jsrun is not on the PATH"),
        (["-n", "2"], "The program to launch is missing"),
        (["-n", "0", "train"], "n must be an integer from 1 to 200,000, but got 0"),
        (["--launcher", "ssh", "train"], "invalid choice: 'ssh'"),
    ],
)
def test_a_mistake_ends_with_status_2(capsys: pytest.CaptureFixture, arguments: list[str], text: str) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.main(["launch", *arguments])
    assert caught.value.code == 2
    assert text in capsys.readouterr().err


def test_launch_refuses_to_run_on_several_ranks(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture) -> None:
    monkeypatch.setenv("OMPI_COMM_WORLD_SIZE", "4")
    monkeypatch.setenv("OMPI_COMM_WORLD_RANK", "0")
    with pytest.raises(SystemExit):
        cli.main(["launch", "-n", "8", "train"])
    assert "launch was itself started on several ranks (OMPI_COMM_WORLD_SIZE=4)" in capsys.readouterr().err


def test_a_program_that_is_not_there_is_named() -> None:
    with pytest.raises(ValueError, match="unknown program 'trian': expected train, bench, doctor"):
        start(["sh"], "trian")


@pytest.fixture
def stubs(tmp_path: Path) -> dict[str, str]:
    """An environment in which each launcher prints its arguments, one a line, and PBS has given two nodes."""
    (tmp_path / "bin").mkdir()
    for name in ("srun", "mpirun", "jsrun", "flux", "horovodrun"):
        (tmp_path / "bin" / name).write_text('#!/bin/sh\nprintf "%s\\n" "${0##*/}" "$@"\n')
        (tmp_path / "bin" / name).chmod(0o755)
    (tmp_path / "bin" / "activate").write_text(f"export VIRTUAL_ENV={tmp_path} PATH={tmp_path}/bin:$PATH\n")
    (tmp_path / "nodes").write_text("node1\nnode1\nnode2\n")
    variables = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "HVD_GOSSIP_VENV": str(tmp_path)}
    return {**variables, "PBS_NODEFILE": str(tmp_path / "nodes"), "SLURM_NTASKS": "6", "SLURM_CPUS_PER_TASK": "5"}


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("command", "starts", "status"),
    [("exit 1", 3, 1), ("exit 2", 1, 2), ("exit 75", 1, 75), ("kill -TERM $PPID; sleep 1", 1, 143)],
)
def test_ranks_start_again_unless_the_user_or_a_signal_ended_them(
    tmp_path: Path, command: str, starts: int, status: int
) -> None:
    """The parent of the program is the process that starts it again."""
    (tmp_path / "mpirun").write_text('#!/bin/sh\nexec "$@"\n')
    (tmp_path / "mpirun").chmod(0o755)
    words = ["hvd-gossip", "launch", "--launcher", "mpirun", "--max_restarts", "2", "sh", "-c", f"echo go; {command}"]
    environment = {**os.environ, "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert (done.stdout.count("go"), done.returncode) == (starts, status), done.stderr


def test_a_signal_that_arrives_while_the_command_starts_reaches_it(monkeypatch):
    def start(words, popen=subprocess.Popen, **options):
        process = popen(words, **options)
        supervisor._hand_on(signal.SIGTERM, None)
        return process

    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    monkeypatch.setattr(subprocess, "Popen", start)
    supervisor = Supervisor()
    assert supervisor.run(["sleep", "5"]) == 128 + signal.SIGTERM


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("slurm_srun", "srun --mpi=pmix --cpus-per-task=5"),
        ("slurm_mpirun", "mpirun -n 6 env …"),
        ("lsf_jsrun", "jsrun --nrs 2 --rs_per_host 1 --tasks_per_rs 6 --gpu_per_rs 6 --cpu_per_rs 42 --bind packed:7"),
        ("pbs", "mpirun --host node1:2,node2:1 -n 3 env …"),
        ("flux", "flux run --nodes=2 --ntasks=8 -o pmi=pmix"),
        ("mpirun", "mpirun --hostfile hosts -n 8 env …"),
        ("horovodrun", "horovodrun --mpi … -np 4 -H localhost:4"),
    ],
)
@pytest.mark.parametrize("container", ["", "apptainer exec image.sif"])
def test_batch_scripts_start_their_launcher(stubs: dict[str, str], script: str, expected: str, container: str) -> None:
    """Arguments with spaces arrive whole, after the container; the environment reaches the other nodes."""
    text = (SCRIPTS / f"{script}.sh").read_text().replace("container=() ", f"container=({container}) ")
    program = ["hvd-gossip", "train", "--run", "my run"]
    command = ["bash", "-c", text, f"{script}.sh", *program]
    shown = subprocess.run(
        command, env=stubs, cwd=SCRIPTS.parents[1], capture_output=True, text=True, check=True
    ).stdout
    launcher, started = shown.splitlines()[1:], [*container.split(), *program]
    assert launcher[-len(started) :] == started
    words = iter(launcher[: -len(started)])
    assert [word for word in expected.split() if word != "…" and word not in words] == []
    if expected.endswith("env …"):
        assert f"PATH={stubs['HVD_GOSSIP_VENV']}/bin:{stubs['PATH']}" in launcher


CONTAINER = """
sleep 100 &
trap 'kill -0 $! && echo mounted; exit 75' USR1
echo $$ $!
wait
"""
"""Stands for a container with the program that serves its image."""


def has_handler(pid, number):
    mask = re.search(r"SigCgt:\s*(\w+)", Path(f"/proc/{pid}/status").read_text())[1]
    return bool(int(mask, 16) & 1 << (number - 1))


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM, signal.SIGKILL])
def test_a_request_to_stop_spares_a_containers_mount_and_other_signals_leave_nothing(number):
    common = SCRIPTS / "common.sh"
    command = ["bash", "-c", f'. "{common}"; set +eu; shield_container "$@"', "bash", "sh", "-c", CONTAINER]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as rank:
        rank.stdout.readline()
        # The shell sets its traps after it has started the container.
        while not has_handler(rank.pid, signal.SIGPWR):
            time.sleep(0.01)
        os.killpg(rank.pid, number)
        # The pipe ends only once all processes have.
        shown, _ = rank.communicate(timeout=30)
    expected = {signal.SIGUSR1: ("mounted\n", 75), signal.SIGTERM: ("", 143), signal.SIGKILL: ("", -signal.SIGKILL)}
    assert (shown, rank.returncode) == expected[number]


@pytest.mark.parametrize(
    ("script", "gpus", "requires_gpu"),
    [("flux", "", False), ("flux", "--gpus-per-task=1", True), ("lsf_jsrun", "", True)],
)
def test_a_script_that_requests_gpus_requires_them(stubs, script, gpus, requires_gpu):
    text = (SCRIPTS / f"{script}.sh").read_text().replace("gpus=() ", f"gpus=({gpus}) ")
    shown = subprocess.check_output(["bash", "-c", text], env=stubs, cwd=SCRIPTS.parents[1], text=True)
    assert shown.endswith("\n--device\ncuda\n") == requires_gpu


def test_daemons_of_several_hosts_load_their_guard_beside_what_the_user_preloads():
    if (guard := load_library("hvd_gossip.cli._daemon_guard")) is None:
        pytest.skip("the package was installed without a compiler")
    words = command_line(["train", "--on_failure=replace"], Ranks(2, hosts=("a", "b")), {"LD_PRELOAD": "own.so"})
    assert words[:3] == ["env", f"LD_PRELOAD=own.so:{guard._name}", "mpirun"]
    assert words[words.index("prte_launch_agent") + 1] == f"env {words[1]} prted"


@pytest.mark.usefixtures("no_launcher")
@pytest.mark.parametrize("source", ["--hostfile", "--host-discovery-script"])
def test_elastic_jobs_read_hosts_as_plain_jobs_do(source, tmp_path, monkeypatch, capsys):
    def run(driver, hosts, discovery):
        assert hosts == {"me@n1": 4, "n4": 2, "n5": 3, "fd00::1": 2, "fd00::2": 1}
        assert driver._commands.shell("n5")[-3:] == ["-p", "2222", "you@n5"]
        words, _ = driver._commands.ranks(1, {"n5": 1})
        assert Path(words[words.index("--hostfile") + 1]).read_text().endswith("1 username=you port=2222\n")
        return 0

    lines = ["me@n1:4", "n2 slots=0", "n3:2", "^n3", "n4 max_slots=2", "n5 username=you port=2222", "[fd00::1]:2"]
    path = tmp_path / "hosts"
    path.write_text("\n".join([*lines, "fd00::2 slots=1"]))
    monkeypatch.setattr("hvd_gossip.membership.driver.Driver.run", run)
    options = [source, str(path) if source == "--hostfile" else f"cat {path}", "--min-np", "1", "--slots", "3"]
    for more in ([], ["--dry_run", "--max-np", "5"]):
        with pytest.raises(SystemExit, match="0"):
            cli.main(["launch", *options, *more, "true"])
    assert " -n 5 " in capsys.readouterr().out


INTEL = "Intel(R) MPI Library for Linux* OS, Version 2021.17"
PALS = "/opt/cray/pals/1.8/bin/mpirun (mpiexec version 1.8.0)"
PLACED = Ranks(8, 4, 2, hostfile="hosts")
SURVIVORS = Ranks(3, hosts=("a", "b"))
OWN_LAYOUT = "env I_MPI_JOB_RESPECT_PROCESS_PLACEMENT=0"


@pytest.mark.parametrize(
    ("version", "ranks", "expected"),
    [
        ("Open MPI", PLACED, "mpirun --hostfile hosts -n 8 --map-by ppr:4:node:PE=2 env"),
        ("HYDRA", PLACED, "mpirun --hostfile hosts -n 8 -ppn 4 -bind-to core:2"),
        ("HYDRA", SURVIVORS, "mpirun --host a:2,b:2 -n 3"),
        ("HYDRA", Ranks(2, gpus=0), "mpirun -n 2 env CUDA_VISIBLE_DEVICES="),
        (INTEL, PLACED, f"{OWN_LAYOUT} I_MPI_PIN=1 I_MPI_PIN_DOMAIN=4:compact mpirun --hostfile hosts -n 8 -ppn 4"),
        (INTEL, SURVIVORS, f"{OWN_LAYOUT} mpirun -hosts a,b -n 3 -ppn 2"),
        (INTEL, Ranks(8, hostfile="hosts"), "mpirun -machinefile hosts -n 8"),
        (PALS, PLACED, "mpirun --no-transfer --hostfile hosts -n 8 --ppn 4 --depth 2 --cpu-bind depth"),
        (PALS, SURVIVORS, "mpirun --no-transfer --hosts a,b -n 3 --ppn 2"),
    ],
)
def test_each_mpi_gets_its_own_options(monkeypatch, version, ranks, expected):
    monkeypatch.setattr("psutil.cpu_count", lambda logical=True: 16 if logical else 8)
    monkeypatch.setattr("hvd_gossip.cli.launch.mpirun_version", lambda environment: version)
    words = command_line(["train"], ranks, {})
    assert without_request(words) == f"{expected} hvd-gossip train"
    assert launcher_of(words) == "mpirun"


@pytest.mark.parametrize("version", ["HYDRA", INTEL, PALS])
def test_only_open_mpi_continues_after_a_failure(monkeypatch, version):
    monkeypatch.setattr("hvd_gossip.cli.launch.mpirun_version", lambda environment: version)
    with pytest.raises(ValueError, match="require Open MPI 5 or newer, but mpirun belongs to .* Use --max_restarts"):
        command_line(["train", "--on_failure", "continue"], Ranks(2), {})


def test_open_mpi_gets_the_environment_by_name_and_binds_no_rank(monkeypatch):
    monkeypatch.setattr("hvd_gossip.cli.launch.mpirun_version", lambda environment: "Open MPI")
    environment = {"NCCL_DEBUG": "INFO", "TOKEN": "secret", "CUDA_VISIBLE_DEVICES": "0", "BASH_FUNC_f%%": "() { :; }"}
    found = shlex.join(command_line(["train"], Ranks(2, hostfile="hosts"), environment))
    assert found == "mpirun --hostfile hosts -n 2 --bind-to none -x NCCL_DEBUG -x TOKEN env hvd-gossip train"
    assert "--bind-to" not in command_line(["train"], Ranks(2, cores=4), {})
    assert "--bind-to" not in command_line(["train"], Ranks(2), {"PRTE_MCA_hwloc_default_binding_policy": "numa"})
    unbound = {"PRTE_MCA_hwloc_default_binding_policy": "none"}
    assert "--map-by slot:PE=4 --bind-to core" in shlex.join(command_line(["train"], Ranks(2, cores=4), unbound))


@pytest.mark.usefixtures("no_launcher")
def test_an_elastic_dry_run_shows_its_hosts(tmp_path, capsys):
    (tmp_path / "hosts").write_text("n1 slots=2\nn2 slots=1\n")
    with pytest.raises(SystemExit, match="0"):
        main(["launch", "--dry_run", "-n", "3", "--min-np", "2", "--hostfile", str(tmp_path / "hosts"), "train"])
    shown = capsys.readouterr().out
    assert " --host n1:2,n2:1 " in shown
    assert "--hostfile" not in shown
