"""Rank 1 is four seconds late for its second step."""

import time

import torch

import hvd_gossip.torch as hvd

hvd.init()
model = torch.nn.Linear(4, 2)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="ring")
model(torch.ones(1, 4)).sum().backward()
optimizer.step()
if hvd.rank() == 1:
    time.sleep(4)
optimizer.step()
