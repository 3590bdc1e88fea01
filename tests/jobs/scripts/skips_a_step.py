"""Rank 0 skips a step, and then all ranks sum their losses by a call that returns before the sum is complete.

NCCL's collectives all do that. The argument is `work` or `functional`. With `slow`, rank 0 tries another batch instead
and is slow to load it, while a thread of it is already in a collective, as those of `dcp.async_save` are.
"""

import sys
import threading
import time

import torch
import torch.distributed as dist
from torch.distributed._functional_collectives import all_reduce

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime import stall, stall_inspector

case = sys.argv[1]
stall.INSPECT_SECONDS = 0.2
hvd.init()
hvd.init_device_mesh(1, "cpu")
model = torch.nn.Linear(4, 2)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="ring")


def attempt(skips):
    loss = model(torch.randn(8, 4)).sum()
    loss.backward()
    optimizer.synchronize()
    if not skips:
        optimizer.step()
    optimizer.zero_grad()
    return loss.detach()


for step in range(3):
    skips = (step, hvd.rank()) == (2, 0)
    loss = attempt(skips)
    if case == "work":
        dist.all_reduce(loss, async_op=True).wait()
    elif case == "functional":
        all_reduce(loss, "sum", dist.group.WORLD).item()
    else:
        thread = threading.Thread(target=dist.barrier)
        thread.start()
        if skips:
            time.sleep(1.5 + stall_inspector.DELAYS[0])
            attempt(skips=False)
        thread.join()
