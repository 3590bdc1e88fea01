"""A task file as people write it, on ranks and in the processes of data loaders."""

from __future__ import annotations

import os
import re
import shutil
import signal
import time

import pytest
from harness import ROOT, SCRIPTS, SMALL, check_refusals, finish, ranks_of, records, start
from image_folders import TINY, write_photographs

TASK = (SCRIPTS / "points_task.py").read_text()


@pytest.fixture
def task(tmp_path):
    (tmp_path / "helper.py").write_text("COUNT = 200")
    (tmp_path / "my-task.py").write_text(TASK)
    return ["--task", tmp_path / "my-task.py"]


def test_workers_read_the_same_samples_whether_or_not_they_can_be_pickled(commands, task, tmp_path):
    runs = {"none": [], "pickled": ["--data.workers", 1], "lambda": ["--data.workers", 1, "--data.folder", "lambda"]}
    commands(1, *(["train", *task, *options, "--run", tmp_path / name] for name, options in runs.items())).check()
    assert records(tmp_path / "none") == records(tmp_path / "pickled") == records(tmp_path / "lambda")


def test_overlap_changes_no_result_of_a_model_that_does_not_call_its_children(commands, task, tmp_path):
    commands(2, *(["train", *task, "--overlap", word, "--run", tmp_path / word] for word in ("true", "false"))).check()
    assert records(tmp_path / "true")[0]["loss"] == records(tmp_path / "false")[0]["loss"]


def test_mistakes_are_told_once(commands, task, tmp_path):
    line = TASK[: TASK.index("self.x[index]")].count("\n") + 1
    mistakes = {"requires labels": ["--data.dirichlet", 1], f"my-task.py, line {line}": ["--data.folder", "damaged"]}
    job = commands(2, *(["train", *task, *options, "--run", tmp_path / "run"] for options in mistakes.values()))
    check_refusals(job, list(mistakes))


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("options", [[], ["--algorithm", "adpsgd", "--data.sharding", "dynamic"]])
def test_a_single_last_sample_joins_the_batch_before_it_for_batch_norm(commands, task, tmp_path, options):
    """Of 40 samples, each of 2 ranks has 19 + 1, and both together have 39 + 1."""
    task[1].write_text(TASK.replace("nn.Linear(2, 2)", "nn.BatchNorm1d(2)"))
    options = [*task, *options, "--data.batch_size", 39 if options else 19]
    commands(2, ["train", *options, "--run", tmp_path / "ranks"]).check()
    commands(1, ["simulate", "-n", 2, *options, "--run", tmp_path / "simulated"]).check()
    assert records(tmp_path / "ranks")[0]["step"] == records(tmp_path / "simulated")[0]["step"] == 1


@pytest.mark.exhaustive
def test_a_loss_with_weights_of_classes_is_that_of_the_simulator(commands, task, tmp_path):
    weighted = TASK.replace("recipe=", "loss=nn.CrossEntropyLoss(Tensor([1, 9])), recipe=")
    task[1].write_text(weighted.replace("import nn", "import Tensor, nn"))
    commands(2, ["train", *task, "--run", tmp_path / "ranks"]).check()
    commands(1, ["simulate", "-n", 2, *task, "--run", tmp_path / "simulated"]).check()
    assert records(tmp_path / "ranks")[0]["loss"] == pytest.approx(records(tmp_path / "simulated")[0]["loss"], 1e-5)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("n", "workers"), [(1, 0), (2, 1)])
def test_a_truncated_training_image_is_named_in_one_line(train, tmp_path, n, workers):
    options = ["--task", TINY, "--data.folder", write_photographs(tmp_path), "--data.workers", workers]
    path = tmp_path / "imagenet/train/class1/3.png"
    path.write_bytes(path.read_bytes()[:100])
    job = train(n, *options, "--run", tmp_path / "run")
    assert job.status == 2 and "Traceback" not in job.err, job.text
    assert job.err.count(f"{path} is not a readable image") == 1


PICTURES = """
import torch
from torch import nn
from hvd_gossip.tasks import Recipe, Task

class Pictures:
    def __len__(self):
        return 64
    def __getitem__(self, index):
        return dict(input=torch.full((3, 300, 300), index % 2 - 0.5), label=index % 2)

def task(folder):
    models = {"net": lambda: nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(3, 2))}
    collate = lambda rows: dict(torch.utils.data.default_collate(rows), hook=lambda: 0 if len(rows) == 4 else 1)
    options = dict(recipe=Recipe(1, 4), test_batch_size=64, collate_fn=collate if folder else None)
    return Task("pictures", Pictures(), Pictures(), models, "synthetic", **options)
"""


@pytest.fixture
def pictures(tmp_path):
    (tmp_path / "pictures.py").write_text(PICTURES)
    return ["train", "--task", tmp_path / "pictures.py", "--data.workers", 1, "--run", tmp_path / "run"]


def test_workers_do_without_room_in_shared_memory(python, pictures, tmp_path):
    """A test batch has 69 MB, and Docker's /dev/shm 64."""
    small = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=64m tmpfs /dev/shm && exec "$@"', "sh"]
    if finish(start(0, *small, "true")).status:
        pytest.skip("this system does not let a user mount a file system in a namespace")
    command = ["mpirun", "--allow-run-as-root", "-n", 1, *python, shutil.which("hvd-gossip"), *pictures]
    job = finish(start(0, *small, *command)).check()
    assert "go through a pipe" in job.err and records(tmp_path / "run")[0]["accuracy"] == 1


def test_a_batch_that_a_worker_cannot_send_ends_the_job_with_advice(cli, pictures):
    job = cli(2, *pictures, "--data.folder", "lambda")
    assert job.status == 2 and "Traceback" not in job.err, job.text
    assert "cannot send its batch" in job.err and "--data.workers 0" in job.err


@pytest.mark.exhaustive
def test_workers_start_under_a_long_temporary_folder(pictures, tmp_path):
    (folder := tmp_path / ("long" * 25)).mkdir()
    finish(start(1, "hvd-gossip", *pictures, TMPDIR=str(folder))).check()
    assert records(tmp_path / "run")[0]["accuracy"] == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["bert", "packed", "two inputs"])
def test_structured_batches_pass_through_workers_and_balanced_shards(commands, tmp_path, name):
    if name == "bert":
        pytest.importorskip("transformers")
    options = ["train", "--task", ROOT / "tests/model_zoo.py", "--data.folder", name, "--algorithm", "allreduce"]
    runs = {
        "plain": [],
        "workers": ["--data.workers", 1],
        "balanced": ["--data.sharding", "balanced", "--data.workers", 1],
    }
    options += ["--allreduce_backend", "mpi"]
    commands(2, *([*options, *more, "--run", tmp_path / run] for run, more in runs.items())).check()
    assert records(tmp_path / "workers") == records(tmp_path / "plain")
    assert records(tmp_path / "balanced")[-1]["loss"] == pytest.approx(records(tmp_path / "plain")[-1]["loss"], rel=0.2)


def test_ctrl_c_under_mpirun_names_the_last_checkpoint(tmp_path):
    run = tmp_path / "run"
    process = start(1, "hvd-gossip", "train", *SMALL, "--epochs", 4000, "--run", run)
    while process.poll() is None and not any(run.glob("checkpoints/*/manifest.json")):
        time.sleep(0.05)
    # This is what mpirun sends after Ctrl-C. It would also kill the ranks before a loaded machine lets them react.
    for rank in ranks_of(process):
        os.kill(rank, signal.SIGTERM)
    job = finish(process)
    assert re.search(r"interrupted. The last checkpoint is from \d+ of 4000 epochs .* again to resume", job.err), (
        job.text
    )


NUMBERED = """
import multiprocessing, torch
from hvd_gossip.tasks import Recipe, Task

# This stands for the order of a set, which differs between processes.
SHIFT = {}

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 32

    def __getitem__(self, index):
        return torch.ones(2) * index, (index + SHIFT) % 3

def task(folder):
    models = dict(linear=lambda: torch.nn.Linear(2, 3))
    return Task("t", Samples(), Samples(), models, "synthetic", recipe=Recipe(epochs=1, batch_size=4))
"""


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("shift", "workers", "message"),
    [
        ("__import__('mpi4py.MPI').MPI.COMM_WORLD.rank", 0, "the ranks disagree about the training data and the test"),
        ("int(multiprocessing.current_process().name != 'MainProcess')", 1, "worker has other test data than its rank"),
    ],
    ids=["ranks", "workers"],
)
def test_processes_that_number_their_labels_differently_are_refused(cli, tmp_path, shift, workers, message):
    (tmp_path / "numbered.py").write_text(NUMBERED.format(shift))
    job = cli(2, "train", "--task", tmp_path / "numbered.py", "--run", tmp_path / "run", "--data.workers", workers)
    assert job.status == 2
    assert job.err.count(message) == 1
    assert not (tmp_path / "run").exists()
