"""A task's own recipe on ranks: plain PyTorch's model with allreduce, and the simulator's with every other method."""

import dataclasses
import sys

import pytest
import torch
from own_recipes import RECORDS, check_run, config_of, train_plainly, weights
from plain_training import stopped_in_second_epoch
from pretended_cuda import pretended_cuda

from hvd_gossip.comm.transport import staging
from hvd_gossip.train import run
from hvd_gossip.train.options import OptimizerConfig
from hvd_gossip.train.records import log

PLAIN = "adamw,linear,all"
RING = {"algorithm": "auto", "graph": "ring"}


@pytest.fixture(autouse=True)
def _new_records(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    RECORDS.clear()


def train_in_parts(here, config):
    with stopped_in_second_epoch():
        run.build_trainer(config, here).run()
    run.build_trainer(config, here).run()


@pytest.mark.sampled(6)
@pytest.mark.parametrize(
    ("kinds", "options"),
    [
        ("adamw,cycle,ignored", {}),
        ("sgd,sequential,ignored", {"allreduce_backend": "horovod"}),
        ("adamw,plateau,all", {"algorithm": "mean", "allreduce_backend": "horovod"}),
        ("lion,numpy,all", {"data": {"workers": 1}}),
        ("joined,linear,answers", {"algorithm": "mean", "allreduce_backend": "horovod"}),
        ("modes,milestones,answers", {"algorithm": "mean", "allreduce_backend": "horovod"}),
    ],
)
def test_a_resumed_run_equals_plain_pytorch_on_whole_batches(here, folder, kinds, options):
    if options == {"allreduce_backend": "horovod"}:
        pytest.importorskip("horovod.torch", reason="Horovod is not installed")
    train_in_parts(here, config_of(kinds, here.size, folder, log_every=1, **options))
    if here.rank == 0:
        check_run(kinds, here.size, folder)
    assert not RECORDS


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kinds", [PLAIN, "adamw,linear,answers"])
def test_balanced_batches_accumulate_in_short_epochs(here, folder, kinds):
    train_in_parts(here, config_of(kinds, here.size, folder, {"sharding": "balanced"}))
    torch.testing.assert_close(weights(folder), dict(train_plainly(kinds, here.size)[0]), rtol=0, atol=2e-5)


@pytest.mark.sampled(6)
@pytest.mark.parametrize("kinds", ["adamw,linear,answers", "sgd,linear,ignored"])
@pytest.mark.parametrize("algorithm", ["allreduce", "mean", "gossip"])
def test_ranks_train_the_model_of_one_replica_on_the_same_global_batch(here, folder, kinds, algorithm):
    options = {"algorithm": algorithm, "allreduce_backend": "mpi" if algorithm == "allreduce" else "horovod"}
    data = {"batch_size": 1, "accumulation": 1}
    train_in_parts(here, config_of(kinds, here.size, folder / "ranks", data, **options))
    if here.rank == 0:
        run.simulate(config_of(kinds, 1, folder / "one", data | {"batch_size": here.size}))
        torch.testing.assert_close(weights(folder / "ranks"), weights(folder / "one"), rtol=0, atol=2e-5)


@pytest.mark.sampled(15, shift=5)
@pytest.mark.parametrize("clip_norm", [0.0, 0.6])
@pytest.mark.parametrize(
    "kinds",
    [
        "adamw,sequential,ignored",
        "sgd,cycle,ignored",
        "declared,linear,all",
        "modes,linear,answers",
        "joined,linear,all",
    ],
)
@pytest.mark.parametrize("method", [{"algorithm": "gossip"}, RING, RING | {"overlap": True}], ids=str)
def test_ranks_equal_the_simulator(here, folder, kinds, method, clip_norm):
    options = {**method, "log_every": 1, "optimizer": OptimizerConfig(clip_norm=clip_norm), "probe_every": 5}
    train_in_parts(here, config_of(kinds, here.size, folder / "ranks", **options))
    if here.rank:
        return
    on_ranks = [record["step/gradient_norm"] for record in RECORDS if "step/lr" in record]
    RECORDS.clear()
    run.simulate(config_of(kinds, here.size, folder / "simulated", **options))
    torch.testing.assert_close(weights(folder / "ranks"), weights(folder / "simulated"), rtol=0, atol=2e-5)
    simulated = [record["step/gradient_norm"] for record in RECORDS if "step/lr" in record]
    assert on_ranks == pytest.approx(simulated, rel=1e-3)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kinds", ["adamw,linear,ignored", "sgd,linear,ignored"])
@pytest.mark.parametrize("method", [{"algorithm": "gossip"}, RING], ids=str)
def test_ranks_equal_the_simulator_if_batches_have_no_labels(here, folder, kinds, method):
    data = {"batch_size": 1, "accumulation": 1}
    train_in_parts(here, config_of(kinds, here.size, folder / "ranks", data, **method))
    if here.rank == 0:
        run.simulate(config_of(kinds, here.size, folder / "simulated", data, **method))
        torch.testing.assert_close(weights(folder / "ranks"), weights(folder / "simulated"), rtol=0, atol=2e-5)


@pytest.mark.exhaustive
def test_ranks_count_labels_in_the_same_steps_as_the_simulator(here, folder):
    # The run is stopped after the first late steps.
    options = {"algorithm": "gossip:delay=true,tolerance=1", "epochs": 2, "steps_per_epoch": 53}
    config = config_of("sgd,linear,answers", here.size, folder / "ranks", {"accumulation": 1}, **options)
    # Clipping would cancel the factor between the estimate and the count.
    config.optimizer.clip_norm = 0.0
    train_in_parts(here, config)
    if here.rank == 0:
        run.simulate(dataclasses.replace(config, run=str(folder / "simulated")))
        torch.testing.assert_close(weights(folder / "ranks"), weights(folder / "simulated"), rtol=0, atol=2e-5)
        assert here.size == 1 or log.read(folder / "ranks/metrics.jsonl")[0]["delayed_part"] > 0


@pytest.mark.sampled(6)
@pytest.mark.parametrize("optimizer", ["joined", "listed", "delegating"])
@pytest.mark.parametrize("algorithm", ["allreduce", "gossip"])
def test_kept_epochs_have_the_moments_of_any_format(here, folder, optimizer, algorithm):
    kinds = f"{optimizer},linear,all"
    old = config_of(kinds, here.size, folder / "old", algorithm=algorithm, elastic=True)
    with stopped_in_second_epoch():
        run.build_trainer(old, here).run()
    new = dataclasses.replace(old, run=str(folder / "new"), init_from=old.run, keep_epochs=True)
    run.build_trainer(new, here).run()
    torch.testing.assert_close(weights(folder / "new"), dict(train_plainly(kinds, here.size)[0]), rtol=0, atol=2e-5)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("sharding", ["static", "dynamic"])
def test_asynchronous_ranks_follow_the_schedule(here, folder, sharding):
    config = config_of(PLAIN, here.size, folder, {"sharding": sharding}, algorithm="adpsgd", log_every=2)
    run.build_trainer(config, here).run()
    records = log.read(folder / "metrics.jsonl")
    assert [record["step"] for record in records] == [4, 8, 12]
    assert records[-1]["lr"] <= 0.02 / 2
    assert records[-1]["loss"] < records[0]["loss"]


@pytest.mark.exhaustive
def test_the_records_of_steps_do_not_make_the_host_wait_for_a_gpu(here, folder, monkeypatch):
    monkeypatch.setattr(staging, "cuda_aware", lambda: False)
    # The trainer looks at the loss about once a second.
    monkeypatch.setattr("hvd_gossip.train.divergence.DivergenceCheck.is_seen", lambda self: False)
    waits = []
    with pretended_cuda(monkeypatch) as cuda:
        for log_every in (0, 0, 1):
            cuda.waits.clear()
            options = {**RING, "device": "cuda", "log_every": log_every}
            run.build_trainer(config_of(PLAIN, here.size, folder / str(len(waits)), **options), here).run()
            waits.append(len(cuda.waits))
    assert waits[2] == waits[1]
    assert sum("step/loss" in record for record in RECORDS) == (0 if here.rank else 12)
