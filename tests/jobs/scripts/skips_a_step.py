"""Rank 0 skips a step, and then all ranks log two sums by calls that return at once, as all those of NCCL do.

The argument is `work` or `functional`.
"""

import sys

import torch
import torch.distributed as dist
from torch.distributed._functional_collectives import all_reduce

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime import stall

stall.INSPECT_SECONDS = 0.2
hvd.init()
hvd.init_device_mesh(1, "cpu")
model = torch.nn.Linear(4, 2)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="ring")
for step in range(3):
    optimizer.zero_grad()
    loss = model(torch.randn(8, 4)).sum()
    loss.backward()
    optimizer.synchronize()
    if (step, hvd.rank()) != (2, 0):
        optimizer.step()
    logged = [loss.detach(), torch.tensor(8.0)]
    if sys.argv[1] == "work":
        for work in [dist.all_reduce(value, async_op=True) for value in logged]:
            work.wait()
    else:
        for total in [all_reduce(value, "sum", dist.group.WORLD) for value in logged]:
            total.item()
