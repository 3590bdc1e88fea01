"""Rank 0 waits long in a step of an optimizer that is then freed, and rank 1 waits long afterward."""

import gc
import time

import torch

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime import stall, stall_inspector


def train(late_rank):
    model = torch.nn.Linear(2, 1)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="ring")
    for step in range(5):
        if step == 3 and hvd.rank() == late_rank:
            time.sleep(1.5)
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()


hvd.init()
stall.INSPECT_SECONDS = 0.3
stall_inspector.DELAYS = 0.1, 0.1
train(late_rank=1)
gc.collect()
train(late_rank=0)
