"""The figures in a run's records, its timed checkpoints, and the files of its model."""

import errno
import json
import shlex
import shutil
from pathlib import Path

import pytest
import torch

from hvd_gossip.cli.main import main
from hvd_gossip.dbench.execute import is_complete
from hvd_gossip.train import trainer
from hvd_gossip.train.process_group import SingleProcess
from hvd_gossip.train.records import checkpoint, log
from hvd_gossip.utils import files

RELEASED = Path(__file__).parents[1] / "released"
TASK = """
import torch
from torch.utils.data import TensorDataset
from hvd_gossip.tasks import Recipe, Task

def task(folder):
    x = torch.arange(64.0 * 63).view(64, 63).sin()
    data = TensorDataset(x, (x[:, 0] > 0).long())
    return Task("t", data, data, {"m": lambda: torch.nn.Linear(63, 16)}, "", recipe=Recipe(epochs=2, batch_size=2))
"""
MODEL = 4 * 64 * 16
"""The bytes of the task's model."""


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("linear.py").write_text(TASK)


def simulate(options, n=8, run="run"):
    main(["simulate", f"-n={n}", "--task=linear.py", "--progress=none", f"--run={run}", *options.split()])
    return log.read(Path(run, "metrics.jsonl"))


def saved(run="run"):
    return [position for position, _ in checkpoint.complete_checkpoints(Path(run, "checkpoints"))]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("options", "models"),
    [
        # Two of the ring's eight links join the nodes, and each carries a model in both directions.
        ("--graph ring --algorithm dpsgd", 4),
        # The ring of an allreduce has one direction, and 2 (n - 1)/n models on each link.
        ("--algorithm allreduce", 2 * 1.75),
        # Each replica exchanges two eighths of a model with each of the four on the other node.
        ("--graph complete --algorithm dpsgd", 8),
        ("--graph ring --algorithm dpsgd --group_size 4", 2),
        ("--algorithm local_sgd:period=2", 1.75),
        ("--algorithm solo", 0),
    ],
)
def test_the_bytes_between_two_nodes(options, models):
    record = simulate(f"{options} --clock.ranks_per_node 4")[-1]
    assert 8 * record["inter_node_bytes_per_step"] == models * MODEL


@pytest.mark.sampled(4)
@pytest.mark.parametrize("algorithm", ["gossip", "mean", "adpsgd", "choco --graph ring"])
def test_no_byte_leaves_a_single_node_and_all_leave_a_node_of_one_replica(algorithm):
    layouts = [simulate(f"--algorithm {algorithm} --clock.ranks_per_node {size}", 4, str(size)) for size in (4, 2, 1)]
    one, two, four = (records[-1]["inter_node_bytes_per_step"] / records[-1]["bytes_per_step"] for records in layouts)
    assert (one, four) == (0, 1)
    assert 0 < two < 1


def test_figures_per_step_count_the_steps_of_the_survivors():
    record = simulate("--graph ring --algorithm dpsgd --failures 1@1,2@1,3@1,4@1")[-1]
    assert (record["steps_taken"], record["neighbors_per_step"], record["bytes_per_step"]) == (8, 2, 2 * MODEL)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("step", [3, 4])
def test_a_simulation_resumes_exactly_after_deaths_in_the_same_epoch(step):
    options = "--graph ring --failures 1@2,5@3 --checkpoint_every 1 --keep_checkpoints 99"
    whole = simulate(options)
    for position, place in checkpoint.complete_checkpoints(Path("run/checkpoints")):
        if position > (0, step):
            shutil.rmtree(place)
    names = ("loss", "train_loss", "steps_taken", "bytes_per_step", "failures")
    for record, expected in zip(simulate(options), whole, strict=True):
        assert list(map(record.get, names)) == list(map(expected.get, names))


def test_figures_per_step_survive_another_number_of_replicas_within_an_epoch():
    options = "--graph ring --algorithm dpsgd --elastic true --epochs 1 --checkpoint_every 3"
    simulate(options)
    shutil.rmtree("run/checkpoints/epoch_00001")
    simulate(options, n=4)
    [record] = log.read(Path("run-part2/metrics.jsonl"))
    assert (record["steps_taken"], record["neighbors_per_step"], record["bytes_per_step"]) == (3 + 2, 2, 2 * MODEL)


def test_a_simulation_of_format_4_continues_within_its_epoch(monkeypatch):
    monkeypatch.chdir(shutil.copytree(RELEASED / "stored_format_4", "stored"))
    main(["simulate", "--config=simulated/config.yaml"])
    expected = json.loads(Path("expected.json").read_text())["simulated"]
    record = log.read(Path("simulated/metrics.jsonl"))[-1]
    assert {name: record[name] for name in expected} == pytest.approx(expected, abs=1e-5)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["gossip", "adpsgd"])
def test_checkpoints_within_an_epoch_follow_the_clock_by_default_and_change_nothing(monkeypatch, algorithm):
    options = f"--algorithm {algorithm} --keep_checkpoints 9"
    expected = simulate(options, run="quick")[-1]
    assert saved("quick") == [(1, 0), (2, 0)]
    monkeypatch.setattr(trainer, "CHECKPOINT_MINUTES", 1e-9)
    assert simulate(options)[-1]["loss"] == expected["loss"]
    assert saved()[0] == (0, 1)
    simulate(f"{options} --checkpoint_gap 60", run="spaced")
    assert saved("spaced") == [(2, 0)]


def test_the_clock_counts_from_the_last_checkpoint_and_asks_once(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(checkpoint, "time", type("Clock", (), {"monotonic": lambda: now[0], "perf_counter": float}))
    checkpoints = checkpoint.Checkpoints(SingleProcess(), Path("checkpoints"), {})
    now[0] = 500
    checkpoints.save(checkpoint.Position(1), {})
    now[0] = 1099
    assert not checkpoints.claim_turn(600)
    now[0] = 1100
    assert [checkpoints.claim_turn(600), checkpoints.claim_turn(600)] == [True, False]


def test_a_run_that_was_stopped_in_its_merge_is_not_complete():
    simulate("")
    assert is_complete(Path("run"))
    Path("run/merged.pt").unlink()
    assert not is_complete(Path("run"))
    simulate("--merge false", run="unmerged")
    assert is_complete(Path("unmerged"))


@pytest.mark.parametrize("kept", [0, 2])
def test_export_renames_only_its_own_files(kept):
    simulate(f"--keep_checkpoints {kept}")
    Path("model.json").write_text('{"layers": 3}')
    for name in ("model", "model", "other", "other"):
        main(["export", "run", "--out", f"{name}.pt"])
    assert Path("model.json").read_text() == '{"layers": 3}'
    found = {path.name for path in Path().glob("*o*.*")}
    scores = {"other.json", "other.1.json"} if kept else set()
    assert found == {"model.json", "model.pt", "model.1.pt", "other.pt", "other.1.pt", *scores}
    torch.testing.assert_close(torch.load("model.pt"), torch.load("run/merged.pt"))


def test_a_copy_to_a_full_disk_leaves_the_old_file(monkeypatch):
    simulate("--keep_checkpoints 0")
    Path("model.pt").write_text("old")

    def fail(file, data):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(files.HashedFile, "write", fail)
    with pytest.raises(SystemExit, match="2"):
        main(["export", "run", "--out", "model.pt"])
    assert [path.read_text() for path in Path().glob("*model*")] == ["old"]


def test_the_advice_on_another_run_quotes_its_folder(capsys):
    simulate("--epochs 1", run="my run;x")
    with pytest.raises(SystemExit):
        simulate("--epochs 2", run="my run;x")
    advice = capsys.readouterr().err.partition("--init_from ")[2].partition(", and")[0]
    assert shlex.split(advice) == ["my run;x"]


def test_a_huge_line_of_records_is_refused(monkeypatch):
    monkeypatch.setattr(log, "MAX_LINE", 100)
    Path("metrics.jsonl").write_text(json.dumps({"epoch": 1, "values": [0] * 100}))
    with pytest.raises(ValueError, match="line 1 is longer than the limit of 100 characters"):
        log.read(Path("metrics.jsonl"))


def test_a_later_checkpoint_of_asynchronous_replicas_outranks_the_newest(tmp_path):
    checkpoints = checkpoint.Checkpoints(SingleProcess(), tmp_path, {})
    assert checkpoints.after_newest(checkpoint.Position(1, 7)) == (1, 7)
    checkpoints.save(checkpoint.Position(1, 10), {})
    asked = [(1, 7), (1, 10), (1, 12), (2, 3)]
    found = [checkpoints.after_newest(checkpoint.Position(*position)) for position in asked]
    assert found == [(1, 11), (1, 11), (1, 12), (2, 3)]
