"""After training, rank 0 runs a backward pass, while the others wait in a barrier or end."""

import sys

import torch

import hvd_gossip.torch as hvd

hvd.init()
model = torch.nn.Linear(2, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))
for _ in range(3):
    optimizer.zero_grad()
    model(torch.ones(2)).backward()
    optimizer.step()
if hvd.rank() == 0:
    model(torch.ones(2)).backward()
if sys.argv[1] == "barrier":
    hvd.barrier()
