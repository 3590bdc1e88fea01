"""Rank 0 dies with a vote under way, and later the last rank gets a signal. Each rank prints its last step."""

import itertools
import os
import signal

import torch

import hvd_gossip.torch as hvd

hvd.init(on_failure="continue")
number = hvd.rank()
model = torch.nn.Linear(3, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="ring")
for step in itertools.count():
    optimizer.zero_grad()
    model(torch.eye(3)).square().mean().backward()
    optimizer.step()
    if (number, step) == (0, 5):
        os.kill(os.getpid(), signal.SIGKILL)
    if (number, step) == (2, 10):
        signal.raise_signal(signal.SIGUSR1)
    if hvd.should_stop():
        break
print(f"stopped {step} of {hvd.size()}\n", end="", flush=True)
