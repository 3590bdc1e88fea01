"""Algorithms that draw random numbers, record quantities or leave replicas unscored, on ranks."""

from __future__ import annotations

import copy
from pathlib import Path

import pytest
import torch
from own_steps import Attacked, AttackedAsynchronously, Drawing, GlobalNoise

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import ALGORITHMS
from hvd_gossip.sim import Simulator
from hvd_gossip.train import run
from hvd_gossip.train.backends.stored_mean import read_mean
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.records import log
from hvd_gossip.train.records.checkpoint import complete_checkpoints

from .test_extending import batches, loss, new_model, sgd

TASK = Path(__file__).parents[1] / "released/small_0c97a42/small.py"


def build(algorithm, seed):
    model = new_model()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), graph="ring", algorithm=algorithm)
    optimizer.gossip.seed = seed
    return model, optimizer


def train(model, optimizer, steps):
    for batch in batches(steps)[:, hvd.rank()]:
        optimizer.zero_grad()
        loss(model, batch).backward()
        optimizer.step()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", [None, 7])
def test_ranks_draw_the_numbers_of_the_simulator(here, seed):
    simulator = Simulator(new_model(), here.size, sgd, loss, graph="ring", algorithm=Drawing(), seed=seed or 0)
    for batch in batches(3):
        simulator.step((batch,))
    model, optimizer = build(Drawing(), seed)
    train(model, optimizer, 3)
    for own, expected in zip(model.parameters(), simulator.stack.replica(here.rank).parameters(), strict=True):
        torch.testing.assert_close(own, expected, rtol=1e-9, atol=1e-9)


@pytest.mark.parametrize(("algorithm", "seed"), [(Drawing, None), (GlobalNoise, 7)])
def test_an_algorithm_that_draws_resumes_exactly(here, algorithm, seed):
    model, optimizer = build(algorithm(), seed)
    train(model, optimizer, 2)
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    train(model, optimizer, 2)
    resumed, second = build(algorithm(), seed)
    resumed.load_state_dict(saved[0])
    second.load_state_dict(saved[1])
    torch.manual_seed(5)
    train(resumed, second, 2)
    assert torch.equal(resumed.weight, model.weight)


@pytest.fixture
def configure(here, folder, monkeypatch):
    monkeypatch.setitem(ALGORITHMS, "attacked", Attacked)
    monkeypatch.setitem(ALGORITHMS, "asynchronous", AttackedAsynchronously)
    monkeypatch.setitem(ALGORITHMS, "drawing", Drawing)
    if here.rank == 0:
        (folder / "normalized.py").write_text(TASK.read_text().replace("nn.Tanh()", "nn.BatchNorm1d(8)"))
    here.barrier()
    options = {"n": here.size, "epochs": 2, "steps_per_epoch": 3, "seed": 5, "progress": "none", "device": "cpu"}
    task = str(folder / "normalized.py")
    return lambda name, algorithm: TrainConfig(task, algorithm=algorithm, run=str(folder / name), **options)


def numbers(folder):
    names = ("train_loss", "loss", "consensus_distance", "method/index", "method/step")
    records = log.read(folder / "metrics.jsonl")
    return [value for r in records for value in (*(r.get(name, 0) for name in names), *r["loss_replicas"])]


def check_models(folder):
    """Check that the final model and the mean of the checkpoint are the same."""
    mean = read_mean(complete_checkpoints(folder / "checkpoints")[-1][1], lambda: None)
    torch.testing.assert_close(mean.model["3.weight"], torch.load(folder / "merged.pt")["3.weight"])


@pytest.mark.sampled(2)
@pytest.mark.ranks(2, 4, reason="a single rank takes plain steps")
@pytest.mark.parametrize("algorithm", ["attacked:poison=inf", "drawing"])
def test_a_run_has_the_results_of_its_simulation(here, configure, algorithm):
    simulated = from_first(here, lambda: run.simulate(configure("simulated", algorithm)))
    folder = run.build_trainer(configure("ranks", algorithm), here).run()
    assert numbers(folder) == pytest.approx(numbers(simulated), rel=1e-4)
    torch.testing.assert_close(torch.load(folder / "merged.pt"), torch.load(simulated / "merged.pt"))
    check_models(folder)


@pytest.mark.ranks(2, 4, reason="a single rank takes plain steps")
def test_asynchronous_ranks_record_and_may_be_unscored(here, configure):
    folder = run.build_trainer(configure("ranks", "asynchronous"), here).run()
    records = log.read(folder / "metrics.jsonl")
    assert [(len(r["loss_replicas"]), r["method/steps"]) for r in records] == [(here.size - 1, 1), (here.size - 1, 4)]
    check_models(folder)
