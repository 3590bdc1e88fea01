"""Trains for four steps, and has the mishap that its argument names after two."""

import os
import sys
import time
from pathlib import Path

import torch

import hvd_gossip.torch as hvd
from hvd_gossip.comm.transport import torch_group

mishap = sys.argv[1]
is_first = os.environ["HVD_GOSSIP_ELASTIC_ATTEMPT"] == "1"
hvd.init()
if mishap == "mkdir" and hvd.rank() == 0:
    Path("results").mkdir()
if mishap == "early exit" and not is_first:
    sys.exit()
model = torch.nn.Linear(128, 128, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), transport="gloo")


@hvd.elastic.run
def train(state):
    while state.step < 4:
        if state.step == 2 and is_first:
            if mishap != "hang":
                raise hvd.elastic.HostsUpdatedInterrupt
            torch_group.wait_for = lambda *_: time.sleep(1000)
        optimizer.zero_grad()
        (-model.weight.sum()).backward()
        optimizer.step()
        state.step += 1
        state.commit()
        if hvd.rank() == 0:
            print(int(model.weight.min().item()), flush=True)


train(hvd.elastic.TorchState(model, optimizer, step=0))
