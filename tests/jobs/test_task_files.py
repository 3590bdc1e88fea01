"""A task file as people write it, on ranks and in the processes of data loaders."""

from __future__ import annotations

import pytest
from harness import SCRIPTS, check_refusals, records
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


@pytest.mark.parametrize("options", [[], ["--algorithm", "adpsgd", "--data.sharding", "dynamic"]])
def test_a_single_last_sample_joins_the_batch_before_it_for_batch_norm(commands, task, tmp_path, options):
    """Of 40 samples, each of 2 ranks has 19 + 1, and both together have 39 + 1."""
    task[1].write_text(TASK.replace("nn.Linear(2, 2)", "nn.BatchNorm1d(2)"))
    options = [*task, *options, "--data.batch_size", 39 if options else 19]
    commands(2, ["train", *options, "--run", tmp_path / "ranks"]).check()
    commands(1, ["simulate", "-n", 2, *options, "--run", tmp_path / "simulated"]).check()
    assert records(tmp_path / "ranks")[0]["step"] == records(tmp_path / "simulated")[0]["step"] == 1


def test_a_loss_with_weights_of_classes_is_that_of_the_simulator(commands, task, tmp_path):
    weighted = TASK.replace("recipe=", "loss=nn.CrossEntropyLoss(Tensor([1, 9])), recipe=")
    task[1].write_text(weighted.replace("import nn", "import Tensor, nn"))
    commands(2, ["train", *task, "--run", tmp_path / "ranks"]).check()
    commands(1, ["simulate", "-n", 2, *task, "--run", tmp_path / "simulated"]).check()
    assert records(tmp_path / "ranks")[0]["loss"] == pytest.approx(records(tmp_path / "simulated")[0]["loss"], 1e-5)


@pytest.mark.parametrize(("n", "workers"), [(1, 0), (2, 1)])
def test_a_truncated_training_image_is_named_in_one_line(train, tmp_path, n, workers):
    options = ["--task", TINY, "--data.folder", write_photographs(tmp_path), "--data.workers", workers]
    path = tmp_path / "imagenet/train/class1/3.png"
    path.write_bytes(path.read_bytes()[:100])
    job = train(n, *options, "--run", tmp_path / "run")
    assert job.status == 2 and "Traceback" not in job.err, job.text
    assert job.err.count(f"{path} is not a readable image") == 1
