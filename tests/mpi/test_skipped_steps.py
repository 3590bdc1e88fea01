"""A script may skip `step` on some ranks only, as FSDP scripts do when the norm of the gradient is not finite."""

import pytest
import torch
import torch.distributed.checkpoint as dcp
from linear_scripts import distribute, line
from torch import nn
from torch.distributed.fsdp import fully_shard

from hvd_gossip import torch as hvd

from .test_sharded import OPTIMIZERS, batches, network, values

pytestmark = [pytest.mark.usefixtures("initialized", "process_group"), pytest.mark.some_on_four_ranks]


def attempt(model, optimizer, skips):
    optimizer.zero_grad()
    model(torch.ones(4, dtype=torch.float64)).sum().backward()
    optimizer.synchronize()
    if not skips:
        optimizer.step()


@pytest.mark.parametrize("way", ["dpsgd", "local_sgd:period=4"])
@pytest.mark.parametrize("skipped", [{0: [0]}, {1: [5]}, {0: [1, 2], 1: [3], 2: [4], 3: [4, 5]}], ids=str)
def test_ranks_take_the_steps_that_they_have_skipped_before_they_meet(here, recwarn, way, skipped):
    model = line()
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), way)
    counts = [6 - len(skipped.get(rank, ())) for rank in range(here.size)]
    for meeting in (1, 2):
        for batch in range(6):
            attempt(model, optimizer, batch in skipped.get(here.rank, ()))
        hvd.merge(model)
        assert optimizer.gossip.step_count == meeting * max(counts)
        expected = -meeting * sum(counts) / here.size
        assert model.weight.mean().item() == pytest.approx(expected, abs=1e-9)
    assert any("has skipped" in str(warning.message) for warning in recwarn) == (counts[here.rank] < max(counts))


@pytest.mark.parametrize("way", ["auto", "int4", "gossip"])
def test_a_rank_that_skips_its_last_step_ends_with_the_model_of_the_others(here, recwarn, way):
    model = line()
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), way)
    for batch in range(6):
        attempt(model, optimizer, skips=(here.rank, batch) == (1, 5))
    assert hvd.consensus_distance(model) == 0
    assert optimizer.gossip.step_count == 6
    assert any("has skipped" in str(warning.message) for warning in recwarn) == (here.rank == 1)


def test_a_rank_that_tries_another_batch_instead_takes_no_extra_step(here):
    model = line()
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), "dpsgd")
    for step in range(6):
        if here.rank == step % 2:
            attempt(model, optimizer, skips=True)
        attempt(model, optimizer, skips=False)
        with hvd.averaged(model):
            assert model.weight.mean().item() == pytest.approx(-1 - step)
    assert optimizer.gossip.step_count == 6


@pytest.mark.ranks(2, 4, reason="one rank has to stay healthy")
def test_statistics_that_a_bad_batch_has_corrupted_are_left_out_of_the_average(here, recwarn):
    model = nn.BatchNorm1d(1, momentum=1.0)
    model(torch.full((2, 1), float(here.rank) if here.rank else torch.nan))
    with hvd.averaged(model):
        assert model.running_mean.item() == pytest.approx(here.size / 2)
    assert model.running_mean.isnan().item() == (here.rank == 0)
    assert hvd.merge(model).running_mean.item() == pytest.approx(here.size / 2)
    assert any("'running_mean' is not finite" in str(warning.message) for warning in recwarn) == (here.rank == 0)


@pytest.mark.sampled(4)
@pytest.mark.filterwarnings("ignore:rank . has skipped")
@pytest.mark.ranks(4, reason="this needs two replicas of two shards")
@pytest.mark.parametrize(("bad_step", "synchronizes"), [(2, True), (5, False)])
@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_an_fsdp_loop_survives_a_nan_and_saves_its_checkpoint(here, folder, bad_step, synchronizes, algorithm):
    """The mean gradient contains the NaN, so that all ranks skip its step."""
    model = fully_shard(network(), mesh=hvd.init_device_mesh(2, "cpu")["shard"])
    optimizer = hvd.DistributedOptimizer(OPTIMIZERS["adamw"](model.parameters()), algorithm=algorithm)
    state = hvd.ReplicaState(model, optimizer)
    for step in range(6):
        x, y = (part[here.rank] for part in batches(step, here.size))
        if (step, here.rank) == (bad_step, 3):
            x[0, 0] = torch.nan
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        if synchronizes:
            optimizer.synchronize()
        if nn.utils.clip_grad_norm_(model.parameters(), 1.0).full_tensor().isfinite():
            optimizer.step()
    # Scripts create this object at their start, or for each checkpoint.
    dcp.save({"state": state if synchronizes else hvd.ReplicaState(model, optimizer)}, checkpoint_id=folder)
    assert optimizer.gossip.step_count == 5
    assert values(model).isfinite().all()
