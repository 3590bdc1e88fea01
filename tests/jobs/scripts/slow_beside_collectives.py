"""Rank 0 begins an asynchronous collective before its step, and the others after theirs. That is no deadlock.

At first rank 0 is slow itself. Then it waits for an earlier collective, for which rank 2 is late.
"""

import time

import torch
import torch.distributed as dist

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime import stall, stall_inspector

stall.INSPECT_SECONDS = 0.2
DELAY = 1.5 + stall_inspector.DELAYS[0]
hvd.init()
hvd.init_device_mesh(1, "cpu")
model = torch.nn.Linear(4, 2)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="ring")


def start_sum():
    return dist.all_reduce(torch.ones(1), async_op=True)


# The first round connects the ranks.
for slow_rank in (None, 0, 2):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).sum().backward()
    if hvd.rank() == slow_rank == 2:
        time.sleep(DELAY)
    earlier = start_sum()
    if hvd.rank() == 0:
        later = start_sum()
        earlier.wait()
        time.sleep(DELAY if slow_rank == 0 else 0)
    optimizer.step()
    if hvd.rank() != 0:
        later = start_sum()
    earlier.wait()
    later.wait()
