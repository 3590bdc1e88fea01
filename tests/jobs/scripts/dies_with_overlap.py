"""Ranks 2 and 0 die while the given algorithm averages behind the passes of a model."""

import os
import signal
import sys

import torch

import hvd_gossip.torch as hvd

hvd.init(on_failure="continue")
number, model = hvd.rank(), torch.nn.Linear(3, 1)
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.1), graph="ring", algorithm=sys.argv[1], overlap=model
)
for step in range(600):
    if (number, step) in ((2, 100), (0, 200)):
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    (model(torch.eye(3)) - number).square().mean().backward()
    optimizer.step()
with hvd.averaged(model):
    print(model(torch.eye(3)).flatten().tolist(), flush=True)
