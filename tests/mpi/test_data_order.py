"""A data loader of one's own: who sees which sample when follows from seed, epoch, rank and size alone."""

from __future__ import annotations

from itertools import chain

import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from hvd_gossip import tasks, torch as hvd
from hvd_gossip.train.backends.sampling import Batches
from hvd_gossip.train.options import DataConfig

SAMPLES = 37


def batches(epoch: int, seed: int = 5, data=None) -> list[list[int]]:
    """The samples of each batch of this rank, by a loader as the manual describes it."""
    data = TensorDataset(torch.arange(SAMPLES)) if data is None else data
    sampler = DistributedSampler(data, num_replicas=hvd.size(), rank=hvd.rank(), seed=seed)
    loader = DataLoader(data, batch_size=4, sampler=sampler, generator=torch.Generator().manual_seed(seed))
    sampler.set_epoch(epoch)
    return [batch[0].tolist() for batch in loader]


def test_each_epoch_has_all_samples_in_an_order_of_its_own(here):
    for epoch in (0, 1):
        shards = [list(chain(*shard)) for shard in here.comm.allgather(batches(epoch))]
        assert set(chain(*shards)) == set(range(SAMPLES))
        assert sum(map(len, shards)) < SAMPLES + here.size, "samples are repeated to make shards equally long"
    assert batches(0) == batches(0)
    assert batches(0) != batches(1)
    assert batches(0) != batches(0, seed=6)


def test_the_driver_takes_the_same_samples(here):
    task = tasks.load("digits")
    numbered = TensorDataset(torch.arange(len(task.train)))
    own = Batches(task, DataConfig(batch_size=4), here.size, here.rank, seed=5)
    assert batches(3, data=numbered) == own.indices(3)


def test_training_draws_no_random_numbers(here):
    model = torch.nn.Linear(3, 1)
    before = torch.get_rng_state()
    hvd.broadcast_parameters(model.state_dict())
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="random_ring")
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(2, 3)).sum().backward()
        optimizer.step()
    assert torch.equal(torch.get_rng_state(), before)
