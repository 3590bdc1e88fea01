"""What outlives `hvd.shutdown()` says what to do, and works again after `hvd.init()`."""

from __future__ import annotations

import pytest
import torch
from mpi4py import MPI

from hvd_gossip import torch as hvd
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import world
from hvd_gossip.graphs import schedule


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad()
    model(torch.ones(2, 3)).square().mean().backward()
    optimizer.step()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"compression": "int4"},
        {"graph": "ring"},
        {"graph": "ring", "overlap": True},
        {"graph": "ring", "algorithm": "adpsgd"},
        {"algorithm": "allreduce", "allreduce_backend": "mpi"},
    ],
    ids=["default", "int4", "gossip", "overlap", "asynchronous", "allreduce"],
)
def test_an_optimizer_has_to_be_wrapped_again(here, options):
    model = torch.nn.Linear(3, 2)
    if options.get("overlap"):
        options = {**options, "overlap": model}
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), **options)
    train(model, optimizer)
    with pytest.raises(ValueError, match="already distributed"):
        hvd.DistributedOptimizer(optimizer, **options)
    hvd.shutdown()
    value = model(torch.ones(1, 3))  # the model itself goes on
    model(torch.ones(2, 3)).sum().backward()
    with pytest.raises(ValueError, match=r"Call hvd\.init\(\) and then DistributedOptimizer again"):
        optimizer.step()
    hvd.init()
    with pytest.raises(ValueError, match="DistributedOptimizer again"):
        optimizer.step()
    optimizer = hvd.DistributedOptimizer(optimizer, **options)
    assert torch.equal(model(torch.ones(1, 3)), value)
    train(model, optimizer)
    train(model, optimizer)
    assert optimizer.gossip.step_count == 2


def test_other_objects(here):
    layer, x = hvd.SyncBatchNorm(3), torch.ones(2, 3)
    others = hvd.add_process_set([0]) if here.size > 1 else hvd.global_process_set
    mixer = NeighborMixer(here, schedule("ring", here.size))
    mixer.set_round(0, 0)
    handle, started = hvd.neighbor_allreduce_nonblocking(x), hvd.allreduce_async(x)
    assert torch.equal(hvd.synchronize(started), x)
    hvd.shutdown()
    assert torch.equal(hvd.synchronize(handle), x)
    for call in (
        lambda: layer(x),
        lambda: hvd.allreduce(x),
        lambda: hvd.neighbor_allreduce(x),
        lambda: hvd.barrier(others),
        lambda: hvd.add_process_set(others),
    ):
        with pytest.raises(ValueError, match=r"has been shut down: call hvd_gossip\.torch\.init\(\)"):
            call()
    if here.size > 1:
        with pytest.raises(ValueError, match=r"hvd\.shutdown\(\) was called after"):
            mixer.mix([x])
    hvd.init()
    assert layer(x + torch.arange(2)[:, None]).shape == x.shape
    if here.size > 1:
        with pytest.raises(ValueError, match=r"Call add_process_set on all ranks, and again after hvd\.shutdown\(\)"):
            hvd.barrier(others)
        assert hvd.add_process_set(others).ranks == [0]


def test_a_communicator_of_a_list_of_ranks_is_freed(monkeypatch):
    """Also on ranks that are not on the list, and those that the world itself makes."""
    made = []

    def remember(ranks):
        made.append(original(ranks))
        return made[-1]

    original = world.communicator_of
    monkeypatch.setattr(world, "communicator_of", remember)
    hvd.init([0])
    assert hvd.size() == 1
    current = world.current()
    hvd.shutdown()
    assert [made[0], current.comm, current.node] == [MPI.COMM_NULL] * 3
