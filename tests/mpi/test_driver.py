"""The trainer with the settings of large tasks: what each rank reads, computes and waits for."""

import os
import re
import signal
from pathlib import Path

import pytest
import torch
from image_folders import TINY, write_cifar, write_photographs
from pretended_cuda import pretended_cuda

from hvd_gossip.comm.transport import staging
from hvd_gossip.train import run
from hvd_gossip.train.backends import evaluation
from hvd_gossip.train.backends.loading import BatchReader
from hvd_gossip.train.options import DataConfig, TrainConfig
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.records import log
from hvd_gossip.train.records.checkpoint import complete_checkpoints, read_files

METHODS = {
    "gossip": {},
    "allreduce": {"algorithm": "allreduce"},
    "ring": {"graph": "ring", "overlap": True},
    "tracking": {"algorithm": "gradient_tracking", "graph": "ring"},
    "state": {"algorithm": "average_state", "graph": "ring"},
}
ROUNDED = {"int4": {"compression": "int4"}, "late": {"algorithm": "gossip:delay=true", "compression": "int4"}}


@pytest.fixture
def configure(here, folder):
    data = from_first(here, lambda: write_cifar(folder, train=160, test=600))

    def configuration(name, **options):
        config = TrainConfig(TINY, epochs=2, n=here.size, run=str(folder / name), progress="none", device="cpu")
        config.allreduce_backend = "mpi"
        config.data = DataConfig(data, batch_size=8, workers=0)
        for option, value in options.items():
            group, _, key = option.rpartition("__")
            setattr(getattr(config, group) if group else config, key, value)
        return config

    return configuration


@pytest.fixture
def train(here, configure):
    return lambda name, **options: run.build_trainer(configure(name, **options), here).run()


def losses(folder):
    records = log.read(folder / "metrics.jsonl")
    return [loss for r in records for loss in (r["loss"], *r["train_loss_replicas"], *r["loss_replicas"])]


def last_states(folder):
    return [state["replicas"] for state in read_files(complete_checkpoints(folder / "checkpoints")[-1][1])]


@pytest.mark.sampled(5)
@pytest.mark.parametrize("method", METHODS)
def test_ranks_augment_clip_and_evaluate_as_the_simulator_does(here, train, configure, method):
    options = METHODS[method] | {"optimizer__clip_norm": 0.2}
    simulated = from_first(here, lambda: run.simulate(configure("simulated", **options)))
    assert losses(train("ranks", **options)) == pytest.approx(losses(simulated), rel=1e-4)


@pytest.mark.sampled(14, shift=6)
@pytest.mark.parametrize("precision", ["fp16", "bf16"])
@pytest.mark.parametrize("method", METHODS | ROUNDED)
def test_mixed_precision_trains_the_model_of_float32_on_uneven_shards(train, method, precision):
    options = (METHODS | ROUNDED)[method] | {"optimizer__clip_norm": 0.2, "data__dirichlet": 1.0, "lr__base": 0.03}
    expected = losses(train("plain", channels_last=False, **options))
    found = losses(train("narrow", precision=precision, **options))
    assert found == pytest.approx(expected, rel=0.01)
    assert found != pytest.approx(expected, rel=1e-6)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("method", ["allreduce", "int4", "gossip"])
def test_an_overflow_lowers_the_scale_of_all_that_wait_for_the_mean(here, configure, method):
    trainer = run.build_trainer(configure("run", precision="fp16", **(METHODS | ROUNDED)[method]), here)
    trainer.backend._scaler.update(64.0)
    factors = iter([1, torch.inf] if here.rank == 0 else [])
    next(trainer.backend.model.parameters()).register_hook(lambda gradient: gradient * next(factors, 1))
    scales = [state["scaler"]["scale"] for state in last_states(trainer.run())]
    assert scales == [32] * here.size


# How far asynchronous replicas drift in these few steps depends on the machine's load.
@pytest.mark.sampled(6)
@pytest.mark.filterwarnings("ignore:The averaged model is far worse")
@pytest.mark.parametrize("batch", [0, -1], ids=["replica", "averaged model"])
@pytest.mark.parametrize("method", ["ring", "late", "asynchronous"])
def test_a_signal_to_one_rank_stops_the_evaluation_of_all(here, train, folder, monkeypatch, method, batch):
    asynchronous = {"algorithm": "adpsgd", "graph": "ring", "data__sharding": "dynamic"}
    options = (METHODS | ROUNDED).get(method, asynchronous) | {"precision": "fp16", "evaluate": "all"}
    add_batch = evaluation.add_batch
    calls = []

    def signaling(*arguments):
        # A replica is evaluated in five batches.
        if here.rank == 0 and len(calls) == range(6)[batch]:
            signal.raise_signal(signal.SIGUSR1)
        calls.append(None)
        return add_batch(*arguments)

    with monkeypatch.context() as patch, pytest.raises(SystemExit, match="75"):
        patch.setattr(evaluation, "add_batch", signaling)
        # On many ranks, the part of rank 0 would end with the batch of the signal.
        patch.setattr(evaluation, "test_batches", lambda *_: [[0]] * 5)
        train("run", **options)
    assert [position.epoch for position, _ in complete_checkpoints(folder / "run/checkpoints")] == [0]
    resumed = log.read(train("run", **options) / "metrics.jsonl")
    if method == "asynchronous":
        assert min(resumed[0]["asynchrony"]["compute_seconds"]) >= 0
    assert [record["test_samples"] for record in resumed] == [600, 600]
    if method != "asynchronous":
        assert losses(folder / "run") == losses(train("whole", **options))
        assert last_states(folder / "run")[0]["scaler"] == last_states(folder / "whole")[0]["scaler"]


@pytest.mark.exhaustive
def test_all_ranks_together_read_two_test_sets(here, train, monkeypatch):
    keys = []
    read = BatchReader.read
    monkeypatch.setattr(BatchReader, "read", lambda reader, key: keys.append(key) or read(reader, key))
    train("run", epochs=1, merge=False)
    own = [index for key in keys if key.epoch is None for index in key.indices]
    each = max(128, 600 // here.size)
    assert here.is_same(own[:each], "compare the sample")
    assert sorted(index for part in here.allgather(own[each:]) for index in part) == list(range(600))


@pytest.mark.exhaustive
def test_only_rank_0_lists_the_photographs_and_does_so_once(here, configure, folder, monkeypatch):
    data = from_first(here, lambda: write_photographs(folder))
    listed = []
    scandir = os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(Path(path)) or scandir(path))
    config = configure("run", task="imagenet", model="resnet20", data__folder=data, data__batch_size=1)
    assert len(run.build_trainer(config, here).task.train) == 8
    classes = [path for path in listed if path.name.startswith("class")]
    assert sorted(classes) == ([] if here.rank else sorted(Path(data).glob("*/*")))


def test_a_damaged_test_image_on_one_rank_is_one_line_on_all(here, configure, folder):
    data = from_first(here, lambda: write_photographs(folder))
    trainer = run.build_trainer(configure("run", data__folder=data, data__batch_size=2, evaluate="averaged"), here)
    here.barrier()
    Path(data, "val/class1/3.png").write_bytes(b"damaged")
    with pytest.raises(ValueError, match=r"^.*3\.png is not a readable image.*$"):
        trainer.run()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("method", ["gossip", "ring"])
def test_the_host_waits_for_a_gpu_neither_in_each_step_nor_for_each_test_batch(here, train, monkeypatch, method):
    monkeypatch.setattr(staging, "cuda_aware", lambda: False)
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", False)
    matmul = []
    monkeypatch.setattr(torch, "set_float32_matmul_precision", matmul.append)
    # The trainer looks at the loss about once a second.
    monkeypatch.setattr("hvd_gossip.train.divergence.DivergenceCheck.is_seen", lambda self: False)
    waits = []
    with pretended_cuda(monkeypatch) as cuda:
        for size in (16, 4):
            monkeypatch.setattr(evaluation, "BATCH_SIZE", 8 * size)
            cuda.waits.clear()
            train(
                str(size), device="cuda", epochs=1, data__batch_size=size, optimizer__clip_norm=0.2, **METHODS[method]
            )
            waits.append(cuda.waits.copy())
    # The first broadcast checks the optimizer of the earlier run, and PyTorch waits while it recomputes statistics.
    added = {
        line: count
        for line, count in (waits[1] - waits[0]).items()
        if not re.match(r"compression/fingerprints|utils/batches\S* __float__", line)
    }
    of_checks = r"mean_gradients/edit_check|torch/engine/mixing/clipping\S* __bool__"
    assert waits[0] and all(re.match(of_checks, line) for line in added), added
    # The hooks of a user's model could clip gradients. Four times the steps have two more checks for that.
    for wait in ("equal", "__bool__"):
        assert sum(count for line, count in added.items() if line.endswith(wait)) <= 2
    assert torch.backends.cudnn.benchmark and matmul == ["high", "high"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("options", [{"algorithm": "delay_by_one"}, METHODS["ring"]], ids=["late", "overlapped"])
def test_an_epoch_counts_the_average_that_its_last_step_has_started(train, options):
    records = log.read(train("run", **options) / "metrics.jsonl")
    blocking = {"algorithm": "local_sgd:period=1"} if "algorithm" in options else {"graph": "ring"}
    expected = log.read(train("blocking", **blocking) / "metrics.jsonl")
    assert [record["bytes_per_step"] for record in records] == [record["bytes_per_step"] for record in expected]
