"""Training in jobs of a real Slurm on this machine, with several nodes."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
import slurm
import torch
import yaml
from harness import ROOT, SCRIPTS, Job, assert_same_run, records, start
from image_folders import write_cifar
from test_containers import build_sif

from hvd_gossip.dbench.experiment_file import without_resources

LIMIT = 300
"""Seconds after which a job counts as hanging; four ranks import PyTorch at the same time."""
LAUNCHERS = "mpi_scripts/launchers"
OPTIONS = ("--graph", "ring", "--epochs", "1")
LONGER = ("--graph", "ring", "--epochs", "5", "--data.batch_size", "8", "--evaluate_every", "5")
"""Options of a run that lasts long enough for a signal."""
PLACE = str(SCRIPTS / "place.py")


class Cluster(contextlib.ExitStack):
    """A cluster of three nodes that can be started again.

    Attributes:
        environment: the variables with which commands find it.
        machines: its nodes by name.
    """

    def __init__(self) -> None:
        super().__init__()
        self.environment: dict[str, str] = {}
        self.machines: dict[str, subprocess.Popen[bytes]] = {}

    def restart(self) -> None:
        self.close()
        settings, self.machines = self.enter_context(slurm.cluster(3))
        self.environment.update(os.environ | settings)


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Cluster]:
    if reason := slurm.why_not():
        pytest.skip(reason)
    with Cluster() as running:
        running.restart()
        yield running


@pytest.fixture(scope="module")
def cluster(shared_cluster: Cluster) -> dict[str, str]:
    """The variables with which commands find the cluster."""
    return shared_cluster.environment


@pytest.fixture
def nodes(shared_cluster: Cluster) -> Iterator[tuple[dict[str, str], dict[str, subprocess.Popen[bytes]]]]:
    """These variables, and the nodes, which the test may kill. Tests that run in parallel have no fixed order."""
    yield shared_cluster.environment, shared_cluster.machines
    shared_cluster.restart()


@pytest.fixture(scope="module")
def srun(cluster: dict[str, str]) -> Callable[..., Job]:
    """Run a command by srun to its end."""

    def call(*command: str) -> Job:
        words = ["srun", "--quiet", *command]
        done = subprocess.run(words, env=cluster, capture_output=True, text=True, timeout=LIMIT, check=False)
        return Job(done.returncode, done.stdout, done.stderr)

    return call


@pytest.fixture
def submit(cluster: dict[str, str], tmp_path: Path) -> Callable[..., str]:
    """Submit a batch script of the project, and return the number of the job."""

    def call(*words: str, folder: Path = ROOT) -> str:
        command = ["sbatch", "--parsable", f"--output={tmp_path}/%j.log", *words]
        return subprocess.run(
            command, env=cluster, cwd=folder, capture_output=True, text=True, timeout=60, check=True
        ).stdout.strip()

    return call


@pytest.fixture(scope="module")
def gossip_train(python: tuple[str, ...]) -> tuple[str, ...]:
    """The command that does what `hvd-gossip train` does, and need not import PyTorch."""
    return (*python, str(shutil.which("hvd-gossip")), "train")


@pytest.fixture
def finish(cluster: dict[str, str], tmp_path: Path) -> Callable[..., Job]:
    """Wait for the end of a batch job, with all tasks of its array."""

    def call(number: str) -> Job:
        ended = lambda: not slurm.output(cluster, "squeue", "-h", "-j", number)  # noqa: E731
        slurm.wait_for(ended, f"job {number} hangs", LIMIT)
        status = re.findall(r" ExitCode=(\d+):", slurm.output(cluster, "scontrol", "-o", "show", "job", number))
        logs = "".join(path.read_text() for path in tmp_path.glob("*.log"))
        return Job(max(map(int, status)), logs, "")

    return call


def has_records(run: Path) -> bool:
    """Return whether a run has trained an epoch."""
    return (run / "metrics.jsonl").exists() and bool(records(run))


def test_srun_trains_with_one_group_for_each_node(submit, finish, gossip_train, tmp_path):
    """Two groups on a ring average completely; four single ranks would not."""
    train = (*gossip_train, *OPTIONS, "--group_size", "node", "--run", str(tmp_path / "run"))
    finish(submit("--nodes=2", "--ntasks-per-node=2", f"{LAUNCHERS}/slurm_srun.sh", *train)).check()
    record = records(tmp_path / "run")[0]
    assert len(record["accuracy_replicas"]) == 4
    assert record["consensus_distance"] < 1e-6


def test_mpirun_trains_on_the_nodes_of_the_job(submit, finish, gossip_train, tmp_path):
    train = (*gossip_train, *OPTIONS, "--run", str(tmp_path / "run"))
    finish(submit("--nodes=2", "--ntasks-per-node=1", f"{LAUNCHERS}/slurm_mpirun.sh", *train)).check()
    assert len(records(tmp_path / "run")[0]["accuracy_replicas"]) == 2


def test_local_ranks_are_those_of_each_node(srun, python):
    job = srun("--mpi=pmix", "--nodes=3", "--ntasks=4", "--distribution=block", *python, PLACE).check()
    places = sorted(json.loads(line) for line in job.out.splitlines())
    nodes = [place[-1] for place in places]
    assert sorted(set(nodes)) == ["node1", "node2", "node3"]
    expected = [[rank, 4, nodes[:rank].count(node), nodes.count(node), node] for rank, node in enumerate(nodes)]
    assert places == expected


@pytest.mark.exhaustive
def test_processes_that_believe_to_be_alone_end_with_one_line(srun):
    job = srun("--mpi=none", "--nodes=2", "--ntasks=2", "hvd-gossip", "train", *OPTIONS)
    assert job.status == 2
    assert job.out == ""
    lines = [line for line in job.err.splitlines() if not line.startswith("srun: ")]
    assert len(lines) == 1, job.err
    assert (
        "hvd-gossip: error: The launcher started 2 processes (SLURM_STEP_NUM_TASKS=2), but MPI sees only 1" in lines[0]
    )


def test_launch_starts_ranks_on_the_nodes_of_the_job(cluster):
    command = ["salloc", "--quiet", "--nodes=2", "--ntasks-per-node=1", "hvd-gossip", "launch", "python", PLACE]
    done = subprocess.run(command, env=cluster, capture_output=True, text=True, timeout=LIMIT, check=False)
    assert done.returncode == 0, done.stderr
    assert sorted(json.loads(line)[:4] for line in done.stdout.splitlines()) == [[0, 2, 0, 1], [1, 2, 0, 1]]


@pytest.mark.exhaustive
def test_tasks_of_an_array_train_in_folders_of_their_own(submit, finish, gossip_train, tmp_path):
    train = f"{' '.join([*gossip_train, *OPTIONS])} --seed $SLURM_ARRAY_TASK_ID --run {tmp_path}/$SLURM_ARRAY_TASK_ID"
    layout = ("--array=1-2", "--nodes=1", "--ntasks-per-node=1")
    finish(submit(*layout, f"{LAUNCHERS}/slurm_srun.sh", "bash", "-c", train)).check()
    assert records(tmp_path / "1") != records(tmp_path / "2")


@pytest.mark.exhaustive
def test_a_second_job_is_refused_the_folder_of_the_first(cluster, submit, finish, gossip_train, tmp_path):
    run = tmp_path / "run"
    train = (*gossip_train, "--graph", "ring", "--epochs", "100000", "--run", str(run))
    layout = ("--nodes=1", "--ntasks-per-node=1", f"{LAUNCHERS}/slurm_srun.sh")
    first = submit(*layout, *train)
    slurm.wait_for((run / "metrics.jsonl").exists, "the first job does not train", LIMIT)
    second = finish(submit(*layout, *train))
    slurm.output(cluster, "scancel", first)
    finish(first)
    assert second.status == 2
    assert f"{run} is in use by another job" in second.text


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_a_signal_to_the_script_reaches_all_ranks(cluster, submit, finish, tmp_path, launcher):
    """The script ends with the status of the ranks if Slurm may not start the job again."""
    layout = ("--nodes=2", "--ntasks-per-node=1", "--no-requeue")
    number = submit(*layout, f"{LAUNCHERS}/slurm_{launcher}.sh", "python", str(SCRIPTS / "waits_for_a_signal.py"))
    log = tmp_path / f"{number}.log"
    slurm.wait_for(lambda: log.exists() and log.read_text().splitlines().count("ready") == 2, "no ranks", LIMIT)
    slurm.output(cluster, "scancel", "--batch", "--signal=USR1", number)
    assert finish(number).status == 75


@pytest.mark.exhaustive
def test_sigterm_to_the_script_lets_the_ranks_save_and_ends_the_job(cluster, submit, finish, tmp_path):
    layout = ("--nodes=1", "--ntasks-per-node=1")
    number = submit(*layout, f"{LAUNCHERS}/slurm_mpirun.sh", "python", str(SCRIPTS / "waits_for_a_signal.py"))
    log = tmp_path / f"{number}.log"
    slurm.wait_for(lambda: log.exists() and "ready" in log.read_text().splitlines(), "no ranks", LIMIT)
    slurm.output(cluster, "scancel", "--batch", "--signal=TERM", number)
    job = finish(number)
    assert (job.status, "will resume" in job.out) == (75, False)


def test_the_last_task_of_an_array_requeues_only_itself(cluster, submit, tmp_path):
    waits = f"trap 'exit 75' USR1; touch {tmp_path}/$SLURM_ARRAY_TASK_ID; while :; do sleep 0.1; done"
    layout = ("--array=1-2", "--nodes=1", "--ntasks-per-node=1")
    number = submit(*layout, f"{LAUNCHERS}/slurm_srun.sh", "bash", "-c", waits)
    slurm.wait_for(lambda: (tmp_path / "1").exists() and (tmp_path / "2").exists(), "no ranks", LIMIT)
    slurm.output(cluster, "scancel", "--batch", "--signal=USR1", f"{number}_2")

    def is_restarted(task):
        return " Restarts=0 " not in slurm.output(cluster, "scontrol", "-o", "show", "job", f"{number}_{task}")

    slurm.wait_for(lambda: is_restarted(2), "the task is not requeued", LIMIT)
    assert not is_restarted(1)
    slurm.output(cluster, "scancel", number)


@pytest.fixture(scope="module")
def undisturbed(srun, gossip_train, tmp_path_factory) -> Path:
    """The folder of a run that nobody interrupts."""
    run = tmp_path_factory.mktemp("undisturbed") / "run"
    srun("--mpi=pmix", "--nodes=2", "--ntasks=2", *gossip_train, *LONGER, "--run", str(run)).check()
    return run


@pytest.mark.sampled(2)
@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_a_requeued_job_equals_one_that_nobody_interrupts(
    cluster, submit, finish, gossip_train, undisturbed, tmp_path, launcher
):
    """The signal is the one that Slurm sends before the time limit, of which the shortest is a minute."""
    run, layout = tmp_path / "run", ("--nodes=2", "--ntasks-per-node=1")
    number = submit(*layout, f"{LAUNCHERS}/slurm_{launcher}.sh", *gossip_train, *LONGER, "--run", str(run))
    slurm.wait_for(lambda: has_records(run), "the job does not train", LIMIT)
    slurm.output(cluster, "scancel", "--batch", "--signal=USR1", number)
    job = finish(number).check()
    assert "the job will resume after restart 1 of at most 10" in job.out
    [(epochs, steps)] = re.findall(r"stopped by a signal after (\d+ of \d+ epochs) and (\d+) steps", job.out)
    within = f", and {steps} steps of the next one" if int(steps) else ""
    assert f"{epochs} are already done{within}\n" in job.out
    assert_same_run(run, undisturbed)


@pytest.fixture
def check_own_script(cluster, submit, finish, tmp_path) -> Callable[..., None]:
    """Check that a user's script resumes exactly in a requeued job, with a job script outside the checkout."""

    def call(prefix: Sequence[str], python: Sequence[str], *packages: str) -> None:
        shutil.copy(SCRIPTS / "stoppable_training.py", tmp_path / "train.py")
        (tmp_path / "job.sh").write_bytes(subprocess.check_output([*prefix, "hvd-gossip", "job", "slurm_srun"]))

        def train(name: str, seconds: str) -> str:
            (tmp_path / name).mkdir()
            program = (*python, "train.py", name, seconds, *packages)
            return submit("--nodes=2", "--ntasks-per-node=1", "job.sh", *program, folder=tmp_path)

        finish(train("undisturbed", "0")).check()
        number = train("requeued", "0.5")
        slurm.wait_for((tmp_path / "requeued/training").exists, "the job does not train", LIMIT)
        slurm.output(cluster, "scancel", "--batch", "--signal=USR1", number)
        assert "the job will resume after restart 1 of at most 10" in finish(number).check().out
        assert 3 < torch.load(tmp_path / "requeued/checkpoint0.pt")["step"] < 200
        for name in ("final0.pt", "final1.pt"):
            weights, expected = (torch.load(tmp_path / run / name) for run in ("requeued", "undisturbed"))
            torch.testing.assert_close(weights, expected, rtol=0, atol=0)

    return call


@pytest.mark.exhaustive
def test_a_users_script_is_requeued_by_a_generated_job_script(check_own_script, python):
    check_own_script((), python)


@pytest.fixture
def image(shared_cluster: Cluster, tmp_path: Path) -> Iterator[Path]:
    """An image with einops."""
    path = tmp_path / "lab.sif"
    # The cluster's network reaches no package mirror.
    shared_cluster.close()
    try:
        build_sif(path, "einops>=0.8,<1")
    finally:
        shared_cluster.restart()
    yield path
    path.unlink()


@pytest.mark.exhaustive
def test_a_users_script_is_requeued_in_an_image_with_its_packages(image, cluster, check_own_script, monkeypatch):
    # The jobs run as root, who may lack some capabilities, and must not find the package of the checkout.
    monkeypatch.setitem(cluster, "APPTAINER_NO_PRIVS", "1")
    monkeypatch.setitem(cluster, "PYTHONPATH", "")
    inside = ("apptainer", "exec", "--no-privs", "--cleanenv", str(image))
    programs = subprocess.check_output([*inside, "ls", "/opt/hvd_gossip/.venv/bin", "/usr/bin"], text=True).split()
    assert not {"cmake", "mypy", "pre-commit", "pytest", "ruff", "sphinx-build"}.intersection(programs)
    check_own_script(inside, ["python"], "einops")


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize(("sent", "received", "status"), [(signal.SIGINT, "INT", 130), (signal.SIGTERM, "USR1", 75)])
def test_launch_lets_the_ranks_of_srun_save(cluster, tmp_path, sent, received, status):
    loop = f"trap 'echo saved; exit {status}' {received}; touch {tmp_path}/ready; while :; do sleep 0.1; done"
    process = start(0, "hvd-gossip", "launch", "--launcher", "srun", "-n", "1", "sh", "-c", loop, **cluster)
    slurm.wait_for((tmp_path / "ready").exists, "the rank does not start", LIMIT)
    process.send_signal(sent)
    assert (process.communicate(timeout=LIMIT)[0], process.returncode) == ("saved\n", status)


def test_a_canceled_job_does_not_come_back(cluster, submit, finish, gossip_train, tmp_path):
    run = tmp_path / "run"
    layout = ("--nodes=1", "--ntasks-per-node=1")
    number = submit(*layout, f"{LAUNCHERS}/slurm_srun.sh", *gossip_train, *LONGER, "--run", str(run))
    slurm.wait_for(lambda: has_records(run), "the job does not train", LIMIT)
    slurm.output(cluster, "scancel", number)
    job = finish(number)
    assert "stopped by a signal" in job.out and "the job will resume" not in job.out


@pytest.mark.exhaustive
def test_a_job_starts_again_without_a_node_that_has_died(nodes, submit, finish, gossip_train, tmp_path):
    (cluster, machines), run, script = nodes, tmp_path / "run", tmp_path / "job.sh"
    text = (ROOT / LAUNCHERS / "slurm_srun.sh").read_text()
    script.write_text(re.sub("(?m)^launcher=.*", "launcher=(hvd-gossip launch --max_restarts 2)", text))
    layout = ("--no-kill", "--nodes=3", "--ntasks-per-node=1")
    number = submit(*layout, str(script), *gossip_train, *LONGER, "--run", str(run))
    slurm.wait_for((run / "checkpoints/epoch_00001/manifest.json").exists, "the job does not train", LIMIT)
    machines["node3"].kill()
    slurm.wait_for((tmp_path / "run-part2/config.yaml").exists, "the job does not go on", LIMIT)
    slurm.output(cluster, "scontrol", "update", "NodeName=node3", "State=DOWN", "Reason=died")
    job = finish(number).check()
    assert "restart 1 of 2 with 2 ranks on node1, node2\n" in job.out
    replicas = [len(record["train_loss_replicas"]) for record in records(tmp_path / "run-part2")]
    assert len(replicas) == 5 and replicas[0] == 3 and replicas[-1] == 2


@pytest.mark.exhaustive
def test_ranks_go_on_without_a_node_that_dies(nodes, submit, finish, gossip_train, tmp_path):
    """Slurm is told that the node is down, or it waits for minutes."""
    (cluster, machines), run, script = nodes, tmp_path / "run", tmp_path / "job.sh"
    text = (ROOT / LAUNCHERS / "slurm_srun.sh").read_text()
    script.write_text(re.sub("(?m)^launcher=.*", "launcher=(hvd-gossip launch)", text))
    layout = ("--no-kill", "--nodes=2", "--ntasks-per-node=1", str(script))
    number = submit(*layout, *gossip_train, *LONGER, "--on_failure", "continue", "--run", str(run))
    slurm.wait_for(lambda: has_records(run), "the job does not train", LIMIT)
    machines["node2"].kill()
    slurm.wait_for(lambda: records(run)[-1].get("failures"), "the other rank does not go on", LIMIT)
    slurm.output(cluster, "scontrol", "update", "NodeName=node2", "State=DOWN", "Reason=died")
    finish(number).check()
    assert len(records(run)) == 5 and len(records(run)[-1]["train_loss_replicas"]) == 1


@pytest.mark.exhaustive
def test_an_elastic_script_goes_on_from_its_commit_without_a_node_that_dies(nodes, submit, finish, tmp_path):
    cluster, machines = nodes
    steps = tmp_path / "steps"
    command = f"hvd-gossip launch -np 3 --min-np 2 python {SCRIPTS / 'elastic_training.py'}"
    number = submit("--no-kill", "--nodes=3", "--ntasks-per-node=1", f"--chdir={tmp_path}", f"--wrap={command}")
    slurm.wait_for(lambda: steps.exists() and steps.read_text().count("\n") > 12, "the job does not train", LIMIT)
    machines["node2"].kill()
    slurm.output(cluster, "scontrol", "update", "NodeName=node2", "State=DOWN", "Reason=died")
    slurm.wait_for(lambda: '"size": 2' in steps.read_text(), "the job does not go on", LIMIT)
    (tmp_path / "end").touch()
    assert "with 2 ranks on localhost:1, node3:1" in finish(number).check().out
    counts = [json.loads(line)["step"] for line in steps.read_text().splitlines()]
    assert len(counts) - counts[-1] <= 3


@pytest.mark.exhaustive
def test_an_experiment_of_the_paper_runs_in_a_larger_batch_job(submit, finish, tmp_path):
    """A smaller scale fills whole nodes, instead of being spread over all of the job's."""
    values = yaml.safe_load((ROOT / "hvd_gossip/dbench/papers/dbench_resnet20.yaml").read_text())
    values |= {"folder": str(tmp_path / "runs"), "scales": [2], "seeds": [1]}
    del values["learning_rates"], values["extend_rates"]
    values["implementations"] = {"D_ring": values["implementations"]["D_ring"] | {"group_size": "node"}}
    values["options"] |= {"epochs": 1, "data": {"folder": write_cifar(tmp_path)}}
    values["launch"] = values["launch"].replace("--ranks_per_node 6", "--ranks_per_node 2")
    values["launch"] = without_resources(values["launch"])
    (tmp_path / "short.yaml").write_text(yaml.safe_dump(values))
    finish(submit("--nodes=3", "--ntasks-per-node=2", "--wrap", f"hvd-gossip dbench {tmp_path}/short.yaml")).check()
    run = tmp_path / "runs/D_ring-n2-s1"
    assert len(records(run)[0]["accuracy_replicas"]) == 2
    assert int(yaml.safe_load((run / "config.yaml").read_text())["group_size"]) == 2


SHOW_GPUS = ("bash", "-c", 'echo "sees $CUDA_VISIBLE_DEVICES $SLURM_PMIX_FENCE $OMP_NUM_THREADS"')


@pytest.mark.sampled(2)
@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_the_gpu_line_of_a_template_shows_each_rank_all_gpus_of_its_node(submit, finish, tmp_path, launcher):
    text = (ROOT / LAUNCHERS / f"slurm_{launcher}.sh").read_text()
    [line] = re.findall(r"^##SBATCH .*", text, re.MULTILINE)
    (tmp_path / "job.sh").write_text(text.replace(line, re.sub(r"\d", "2", line[1:])))
    job = finish(submit(str(tmp_path / "job.sh"), *SHOW_GPUS)).check()
    assert re.findall("^sees .*", job.out, re.MULTILINE) == ["sees 0,1 ring 1"] * 4
    assert "with 2 core(s) per rank, the GPUs will wait" in job.out


@pytest.mark.sampled(2)
@pytest.mark.parametrize("layout", ["--gpus-per-node=2", "--gpus-per-task=1"])
def test_launch_shows_each_rank_all_gpus_of_its_node(submit, finish, layout):
    command = f"env -u SLURM_PMIX_FENCE hvd-gossip launch -n 4 --gpus_per_rank 1 {shlex.join(SHOW_GPUS)}"
    job = finish(submit("--nodes=2", "--ntasks=4", "--ntasks-per-node=2", layout, f"--wrap={command}")).check()
    assert re.findall(r"^sees \S+ \S+", job.out, re.MULTILINE) == ["sees 0,1 ring"] * 4


@pytest.mark.sampled(2)
@pytest.mark.parametrize("gpus", [[], ["--gpus-per-node=2"]], ids=str)
def test_launch_fails_in_a_job_with_too_few_gpus(submit, finish, gpus):
    command = f"timeout 60 hvd-gossip launch --gpus_per_rank 1 {shlex.join(SHOW_GPUS)}"
    job = finish(submit("--nodes=1", "--ntasks=4", *gpus, f"--wrap={command}"))
    assert job.status == 1
    assert "srun: error" in job.out
