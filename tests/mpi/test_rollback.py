"""After all ranks have loaded weights, the NaN of one rank does not come back with an exchange that was under way."""

import copy
import math

import pytest
import torch
from jobs.scripts.forced_plans import always_delay
from linear_scripts import distribute, line, train

from hvd_gossip import torch as hvd

pytestmark = pytest.mark.filterwarnings("ignore:rank .*not finite")


def bad_step(model, optimizer):
    optimizer.zero_grad()
    (model.weight.sum() * (math.nan if hvd.rank() == 0 else 1.0)).backward()
    optimizer.step()


@pytest.mark.parametrize(
    ("way", "shared", "dtype"),
    [
        ("adpsgd", "1", torch.float32),
        ("adpsgd", "1", torch.bfloat16),
        ("adpsgd", "0", torch.float64),
        ("a2cid2", "1", torch.float64),
        ("fit_to_link", "1", torch.float32),
    ],
)
def test_an_asynchronous_exchange_leaves_nan_on_its_rank(here, monkeypatch, way, shared, dtype):
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", shared)
    model = line(1.0, dtype=dtype)
    optimizer = distribute(torch.optim.SGD(model.parameters(), lr=0.001), way)
    bad_step(model, optimizer)
    train(model, optimizer, 20)
    optimizer.gossip.cancel_pending()
    assert model.weight.isfinite().all() == (here.rank != 0)
    with hvd.averaged(model):
        assert model.weight.isnan().all()


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "way", ["gossip:delay=true", "delay_by_one", "delayed", "dasgd:period=2", "adpsgd", "fit_to_link"]
)
@pytest.mark.parametrize("later_steps", [0, 1])
def test_loading_only_the_weights_is_enough_for_sgd_without_momentum(here, way, later_steps, monkeypatch):
    """The weights are loaded soon after they were saved, which is a small write on ranks that are still finite."""
    always_delay(monkeypatch.setattr)
    model = line(1.0)
    overlap = {"overlap": model} if "delay=true" in way else {}
    optimizer = distribute(torch.optim.SGD(model.parameters(), lr=0.001), way, **overlap)
    train(model, optimizer, 2)
    weights = copy.deepcopy(model.state_dict())
    train(model, optimizer, 1)
    bad_step(model, optimizer)
    train(model, optimizer, later_steps)
    hvd.allreduce(torch.zeros(1))
    model.load_state_dict(weights)
    train(model, optimizer, 4)
    with hvd.averaged(model):
        assert model.weight.flatten().tolist() == pytest.approx(weights["weight"].flatten().tolist(), abs=0.05)
