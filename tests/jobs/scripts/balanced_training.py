"""Trains with a `BalancedLoader`. The argument names what interrupts that."""

import json
import os
import signal
import sys
from pathlib import Path

import torch

import hvd_gossip.torch as hvd

[case] = sys.argv[1:]
hvd.init()
model = torch.nn.Linear(1, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01))
loader = hvd.BalancedLoader(range(203), 4, shuffle=True)


def step(batch):
    optimizer.zero_grad()
    (model(batch[:, None] / 203).square().mean() * loader.weight).backward()
    optimizer.step()


@hvd.elastic.run
def train(state):
    for epoch in range(loader.epoch, 2):
        loader.set_epoch(epoch)
        for number, batch in enumerate(loader):
            step(batch)
            state.steps = [*state.steps, hvd.allgather(batch if loader.weight else batch[:0]).tolist()]
            if number % 4 == 0:
                state.commit()
            if (epoch, number, hvd.rank()) == (1, 6, 2):
                Path("hosts").write_text("localhost:2\n")
                os.kill(os.getpid(), signal.SIGKILL)
    if hvd.rank() == 0:
        Path("steps.json").write_text(json.dumps(state.steps))


if case == "death":
    train(hvd.elastic.TorchState(model, optimizer, loader=loader, steps=[]))
elif case == "join":
    for batch in loader:
        step(batch)
        if hvd.rank() == 1:
            break
    hvd.join()
