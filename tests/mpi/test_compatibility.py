"""What the compatibility table accepts can be built on ranks and takes steps."""

import warnings
from functools import partial

import pytest
import torch
import torch.distributed as dist
from option_pairs import cases, graph_for, is_from_table
from torch import nn
from torch.distributed.fsdp import fully_shard

from hvd_gossip import torch as hvd

OPTIONS = [
    {"overlap": True},
    {"overlap": True, "parts": True},
    {"compression": hvd.Compression.fp16},
    {"compression": hvd.Compression.bf16},
    {"group_size": "node"},
    {"fit_to_link": True},
    {"process_set": True},
    {"is_sharded": True},
    {"transport": "gloo"},
    {"allreduce_backend": "gloo"},
    {"op": hvd.Sum},
    {"optimizer": partial(torch.optim.SGD, momentum=0.9)},
    {"optimizer": partial(torch.optim.LBFGS, max_iter=1)},
]
SAMPLE = 97
"""A prime that does not divide the number of pairs, so that each algorithm meets other ones."""
EVERYTHING = pytest.param(1, marks=[pytest.mark.exhaustive, pytest.mark.timeout(1800)])


@pytest.fixture
def mesh(here, initialized):
    """One mesh for all cases, because the threads of its groups outlive `hvd.shutdown()`."""
    was_running = dist.is_initialized()
    yield hvd.init_device_mesh(2 - here.size % 2, "cpu")["shard"]
    if dist.is_initialized() and not was_running:
        dist.barrier()
        dist.destroy_process_group()


def train(
    spec, mesh, optimizer=torch.optim.SGD, overlap=False, parts=False, process_set=False, is_sharded=False, **options
):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    if is_sharded:
        fully_shard(model, mesh=mesh)
    # A rank outside the set would find its mesh invalid before it asks the table.
    if process_set and hvd.size() > 2 and not is_sharded:
        options["process_set"] = hvd.add_process_set([0, 1])
    distributed = hvd.DistributedOptimizer(
        optimizer(model.parameters(), lr=0.01),
        algorithm=spec,
        graph=graph_for(spec),
        overlap=model if overlap else None,
        parts=list(model) if parts else (),
        **{"allreduce_backend": "mpi", **options},
    )

    def closure():
        distributed.zero_grad()
        loss = model(torch.ones(1, 2)).square().sum()
        loss.backward()
        return loss

    for _ in range(2):
        distributed.step(closure)


@pytest.mark.parametrize("stride", [SAMPLE, EVERYTHING])
def test_only_the_table_refuses_a_combination(here, mesh, stride):
    missing = []
    for spec, options in cases(OPTIONS, stride, shift=here.size):
        hvd.init()
        try:
            with warnings.catch_warnings(action="ignore"):
                train(spec, mesh, **options)
        except ValueError as error:
            if not is_from_table(error):
                missing.append((spec, options, str(error)))
        hvd.shutdown()
    assert missing == []
