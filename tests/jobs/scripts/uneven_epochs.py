"""Ranks with uneven shards train on Ada with a single join. Arguments: the rank that dies, and after how many steps."""

import json
import os
import signal
import sys

import torch

import hvd_gossip.torch as hvd

hvd.init(on_failure="continue")
NUMBER = hvd.rank()
DEATH = [int(argument) for argument in sys.argv[1:]]
epochs = []


def watch(*_) -> None:
    if [NUMBER, optimizer.gossip.step_count] == DEATH:
        os.kill(os.getpid(), signal.SIGKILL)


model = torch.nn.Linear(3, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="ada:k0=dense,over=3")
optimizer.register_step_pre_hook(watch)
optimizer.gossip.observers.append(lambda: epochs.append(optimizer.gossip.engine.epoch))
for epoch in range(3):
    optimizer.set_epoch(epoch)
    for _ in range(3 + NUMBER):
        optimizer.zero_grad()
        (model(torch.eye(3)) - NUMBER).square().mean().backward()
        optimizer.step()
hvd.join()
print(json.dumps(epochs) + "\n", end="", flush=True)
