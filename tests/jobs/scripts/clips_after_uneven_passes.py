"""Rank 1 skips a pass, so only rank 0 averages in its last one, while rank 1 goes on to log its loss."""

import torch

import hvd_gossip.torch as hvd

hvd.init()
model = torch.nn.Linear(2, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), backward_passes_per_step=4)
for passes in (4, 4, 4 - hvd.rank()):
    optimizer.zero_grad()
    for _ in range(passes):
        model(torch.ones(2)).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    hvd.allreduce(torch.ones(1))
    optimizer.step()
