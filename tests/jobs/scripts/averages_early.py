"""Rank 0 asks for the averaged model while rank 1 takes a step with a global average."""

import torch

import hvd_gossip.torch as hvd

hvd.init()
model = torch.nn.Linear(4, 2)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), algorithm="local_sgd:period=2")
for _ in range(3 + hvd.rank()):
    optimizer.step()
with hvd.averaged(model):
    pass
