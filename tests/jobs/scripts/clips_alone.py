"""In the given step, rank 0 alone clips gradients that are still local, and then all ranks average their losses."""

import sys

import torch

import hvd_gossip.torch as hvd

hvd.init()
model = torch.nn.Linear(3, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters()))
for step in range(3):
    optimizer.zero_grad()
    loss = model(torch.ones(3)).sum()
    with optimizer.no_sync():
        loss.backward()
    if hvd.rank() == 0 and step == int(sys.argv[1]):
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    hvd.allreduce(loss.detach())
    optimizer.step()
