"""Rank 2 dies before the first step of the given algorithm."""

import os
import signal
import sys

import torch

import hvd_gossip.torch as hvd
from hvd_gossip.torch.engine import mixer_builder

hvd.init(on_failure="continue")
number, x = hvd.rank(), torch.nn.Parameter(torch.zeros(3))
if number == 2:  # while the others build the optimizer with it
    mixer_builder.prepare_schedule = lambda *arguments: os.kill(os.getpid(), signal.SIGKILL)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([x], lr=0.1), graph="ring", algorithm=sys.argv[1])
for _ in range(50):
    x.grad = torch.full_like(x, number)
    optimizer.step()
print(hvd.size(), optimizer.gossip.mixer.schedule.n, flush=True)
