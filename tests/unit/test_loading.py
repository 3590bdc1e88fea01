"""The input pipeline, and the time of an epoch: who reads what, with which random numbers, and how often."""

import pickle
import signal
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from image_folders import TINY, write_cifar, write_photographs

from hvd_gossip import tasks
from hvd_gossip.cli.main import main
from hvd_gossip.sim import Stack
from hvd_gossip.tasks import kaldi_tables
from hvd_gossip.train import TrainConfig
from hvd_gossip.train.backends import device, evaluation, loading
from hvd_gossip.train.backends.batch_buffers import MAX_BUFFERS, BatchBuffers, pinned
from hvd_gossip.train.backends.loading import BatchKey, BatchReader
from hvd_gossip.train.records import log
from hvd_gossip.train.records.checkpoint import complete_checkpoints
from hvd_gossip.train.records.wall_time import TimeHints
from hvd_gossip.utils import accelerator

RANDOM_TASK = """
import random, numpy, torch
from hvd_gossip.tasks import Recipe, Task

class Noise:
    def __len__(self):
        return 24
    def __getitem__(self, index):
        return torch.tensor([random.random(), numpy.random.rand(), torch.rand(()).item()]), index % 2

def task(folder):
    models = {"net": lambda: torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 2))}
    augment = lambda inputs, generator: inputs * torch.rand((), generator=generator)
    recipe = Recipe(batch_size=2, seed_batches=True)
    return Task("noise", Noise(), [(torch.ones(3), 0)] * 3, models, "", augment=augment, recipe=recipe)
"""


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def simulate(run, *options):
    """Return the records of a run without its times."""
    main(["simulate", "-n=4", f"--task={TINY}", "--epochs=2", "--data.workers=0", f"--run={run}", *options])
    records = log.read(Path(run, "metrics.jsonl"))
    return [{name: value for name, value in record.items() if "second" not in name} for record in records]


def saved(run):
    return [position for position, _ in complete_checkpoints(Path(run, "checkpoints"))]


def before_each_call(monkeypatch, owner, name, action):
    function = getattr(owner, name)

    def wrapper(*arguments):
        action(*arguments)
        return function(*arguments)

    monkeypatch.setattr(owner, name, wrapper)


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["photographs", "uneven shards and a death", "random transforms"])
def test_workers_read_every_batch_and_change_no_result(kind, monkeypatch):
    Path("noise.py").write_text(RANDOM_TASK)
    options = {
        "photographs": [f"--data.folder={write_photographs('.')}", "--merge=true"],
        "uneven shards and a death": [
            f"--data.folder={write_cifar('.')}", "--data.batch_size=4", "--data.dirichlet=1", "--failures=1@1"
        ],
        "random transforms": ["--task=noise.py"],
    }[kind]  # fmt: skip
    expected = simulate("alone", *options)
    own_reads = []
    before_each_call(monkeypatch, BatchReader, "read", lambda _, key: own_reads.append(key.epoch))
    assert simulate("workers", *options, "--data.workers=2") == expected
    # It reads one test batch twice, to compare it with a worker's.
    assert own_reads == [None, None]


def test_a_batch_has_new_random_numbers_in_each_epoch_and_run():
    Path("noise.py").write_text(RANDOM_TASK)
    task = tasks.load("noise.py")
    cases = [(1, 0, 0), (1, 0, 0), (2, 0, 0), (1, 1, 0), (1, 0, 1)]
    drawn = [BatchReader(task, seed).read(BatchKey([index], epoch))[0][0].tolist() for seed, index, epoch in cases]
    assert drawn[0] == drawn[1]
    assert len({round(number, 6) for numbers in drawn for number in numbers}) == 12


@pytest.mark.parametrize("field", ["precision='half'", "workers=-1", "clip_norm=None", "max_global_batch=0"])
def test_a_wrong_setting_of_a_recipe_is_named(field):
    Path("noise.py").write_text(RANDOM_TASK.replace("batch_size=2", field))
    with pytest.raises(ValueError, match=f"recipe.{field.partition('=')[0]} must be"):
        tasks.load("noise.py")


def test_a_long_kaldi_index_is_parsed_once_until_it_changes(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(kaldi_tables, "LONG_INDEX", 1)
    parsed = []
    before_each_call(monkeypatch, kaldi_tables, "read_rows", parsed.append)
    index = Path("feats.scp")
    for archive in ("a.ark", "other.ark"):
        index.write_text(f"u1 {archive}:3\n")
        assert [kaldi_tables.archives_of(index) for _ in range(3)] == [[archive]] * 3
    assert len(parsed) == 2


def test_a_buffer_is_used_again_only_when_its_tensor_and_all_views_are_gone():
    buffers = BatchBuffers()

    def send(tensor):
        return pickle.loads(pickle.dumps(buffers((tensor,)))).batch[0]

    images = torch.rand(4, 3, 32, 32).bfloat16().contiguous(memory_format=torch.channels_last)
    assert len({send(images).data_ptr() for _ in range(20)}) == 1
    assert send(images).stride() == images.stride()
    views = [send(images + number)[1:].detach() for number in range(20)]
    assert all(torch.equal(view, images[1:] + number) for number, view in enumerate(views))
    views.clear()
    for tensor in (images.float(), images[:, 1], torch.tensor([True]), torch.ones(1).expand(9000)):
        assert torch.equal(send(tensor), tensor)
    assert len(buffers.received) == MAX_BUFFERS


def test_a_batch_keeps_its_structure_on_its_way_and_when_it_is_pinned(monkeypatch):
    monkeypatch.setattr(torch.Tensor, "pin_memory", torch.Tensor.neg)
    buffers = BatchBuffers()
    large = torch.ones(20 << 20)
    delivery = pickle.loads(pickle.dumps(buffers(({"pair": (large, large[:2]), "names": ["a"]}, ()))))
    inputs, targets = delivery.pin_memory().batch
    assert (type(inputs["pair"]), inputs["names"], targets) == (tuple, ["a"], ())
    assert torch.equal(inputs["pair"][0], -large) and inputs["pair"][1].tolist() == [-1, -1]
    assert not buffers.received


@pytest.mark.parametrize("pin", [accelerator.pinned, pinned])
def test_a_pinned_tensor_has_no_gaps_and_keeps_its_order(monkeypatch, pin):
    def pin_memory(tensor):
        """Copy as PyTorch does."""
        return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype).copy_(tensor)

    monkeypatch.setattr(torch.Tensor, "pin_memory", pin_memory)
    images = torch.rand(4, 3, 6, 6).to(memory_format=torch.channels_last)
    for tensor in (torch.arange(8).expand(4, -1), torch.arange(32).view(4, 8)[:, 2:5]):
        assert torch.equal(pin(tensor), tensor) and pin(tensor).is_contiguous()
    for tensor in (images, images[:, :, 1:5, 1:5]):
        assert torch.equal(pin(tensor), tensor) and pin(tensor).is_contiguous(memory_format=torch.channels_last)


def test_workers_fit_the_cores_and_the_shared_memory(monkeypatch):
    monkeypatch.setattr(device, "within_quota", int)
    monkeypatch.setattr(device, "usable_cores", lambda: 14)
    assert device.cores_of_rank([set(range(14)), set(range(14, 28))]) == 14
    assert device.cores_of_rank([set(range(14))] * 2) == 7
    assert loading.fit_workers(12, 6, 1) == 0
    monkeypatch.setattr("sys.argv", ["bin/hvd-gossip"])
    for free, expected in [(1 << 40, [0, 6, 12]), (64 << 20, [0, 0, 0])]:
        monkeypatch.setattr("shutil.disk_usage", lambda _, free=free: SimpleNamespace(free=free))
        assert [loading.fit_workers(12, spare, 6) for spare in (-1, 6, 40)] == expected


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("n", "each"), [(2, 300), (6, 128)])
def test_replicas_are_evaluated_on_a_common_sample_of_all_classes(monkeypatch, capsys, n, each):
    options = [f"--data.folder={write_cifar('.', test=600)}", f"-n={n}", "--epochs=1", "--merge=false"]
    [whole] = simulate("whole", *options, "--evaluate=all")
    read = []
    scored = []
    before_each_call(monkeypatch, BatchReader, "read", lambda _, key: read.extend(key.indices * (key.epoch is None)))
    before_each_call(
        monkeypatch, evaluation, "add_batch", lambda *arguments: scored.extend(arguments[2].targets.tolist())
    )
    [record] = simulate("sampled", *options)
    assert (len(read), len(scored)) == (600 + each, 600 + n * each)
    assert set(scored[: n * each]) == set(range(10))
    assert (record["test_samples"], record["replica_test_samples"], whole["replica_test_samples"]) == (600, each, 600)
    assert record["loss"] == whole["loss"] and len(record["loss_replicas"]) == n
    assert f"on {each} samples" in capsys.readouterr().out
    main(["report", "sampled"])
    assert f"evaluated on {each} test samples" in capsys.readouterr().err


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["gossip:delay=true", "adpsgd"])
def test_a_signal_ends_an_evaluation_which_the_resumed_run_repeats(monkeypatch, algorithm):
    options = [f"--data.folder={write_cifar('.', test=300)}", "--data.batch_size=8", f"--algorithm={algorithm}"]
    calls = []
    with monkeypatch.context() as patch, pytest.raises(SystemExit, match="75"):
        before_each_call(patch, evaluation, "add_batch", lambda *_: calls.append(signal.raise_signal(signal.SIGTERM)))
        simulate("run", *options)
    assert len(calls) == 1 and saved("run") == [(0, 3)]
    assert simulate("run", *options) == simulate("whole", *options)


def test_a_signal_after_an_evaluation_saves_the_epoch_in_spite_of_the_gap(monkeypatch):
    before_each_call(monkeypatch, Stack, "consensus_distance", lambda _: signal.raise_signal(signal.SIGUSR1))
    with pytest.raises(SystemExit, match="75"):
        simulate("run", f"--data.folder={write_cifar('.')}")
    assert saved("run") == [(1, 0)]


def test_checkpoints_keep_their_gap_and_the_end_is_saved(monkeypatch):
    minutes = []
    clock = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: clock() + 60 * sum(minutes))
    before_each_call(monkeypatch, Stack, "consensus_distance", lambda _: minutes.append(4))
    simulate("run", f"--data.folder={write_cifar('.')}", "--epochs=7", "--keep_checkpoints=9")
    assert saved("run") == [(3, 0), (6, 0), (7, 0)]


def test_replicas_are_replaced_in_spite_of_the_gap():
    options = [f"--data.folder={write_cifar('.')}", "--data.batch_size=4", "--failures=1@1", "--on_failure=replace"]
    assert simulate("spaced", *options) == simulate("each", *options, "--checkpoint_gap=0")


def test_a_record_accounts_for_the_wall_time_of_its_own_epoch(monkeypatch, capsys):
    seconds = []
    monkeypatch.setattr(time, "perf_counter", lambda: float(sum(seconds)))
    before_each_call(monkeypatch, BatchReader, "read", lambda _, key: seconds.append(50 if key.epoch is None else 1))
    monkeypatch.setattr("hvd_gossip.train.records.checkpoint.wait", lambda _: seconds.append(7))
    simulate("run", f"--data.folder={write_cifar('.')}")
    names = ("seconds", "data_seconds", "evaluation_seconds", "checkpoint_seconds", "wall_seconds")
    times = [[record[name] for name in names] for record in log.read(Path("run/metrics.jsonl"))]
    assert times == [[4, 4, 104, 0, 108], [4, 4, 104, 7, 115]]
    printed = capsys.readouterr().out
    assert "115.0 s (data loading 4.0 s, evaluation 104.0 s, checkpointing 7.0 s)" in printed
    assert printed.count("hint:") == 1


@pytest.mark.parametrize(
    ("part", "option"),
    [("data", "--data.workers"), ("evaluation", "--evaluate sample"), ("checkpoint", "--checkpoint_gap")],
)
def test_a_part_above_a_third_of_the_time_gets_one_hint(part, option):
    hints = TimeHints(TrainConfig(evaluate="all"), 0)
    record = {"wall_seconds": 100, "data_seconds": 5, "evaluation_seconds": 5, "checkpoint_seconds": 5}
    first, second, third = (hints.after(record | {f"{part}_seconds": seconds}) for seconds in (30, 40, 80))
    assert first is None and option in second and third is None
