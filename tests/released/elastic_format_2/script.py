"""The script of the commits beside it, which have format 2:

    hvd-gossip launch --min-np 2 --commit-folder commits python script.py [save]

With `save` it stops in its second stage. It prints the weight after each stage, and the steps that it has taken.
"""

import sys

import torch

import hvd_gossip.torch as hvd

hvd.init()
model = torch.nn.Linear(128, 128)
torch.nn.init.zeros_(model.weight)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([model.bias], lr=1.0))
steps = []


@hvd.elastic.run
def train(state, end):
    while state.step < end:
        if state.step == 1:
            optimizer.add_param_group({"params": [model.weight]})
        model.zero_grad()
        model(-torch.ones(128)).sum().backward()
        optimizer.step()
        state.step += 1
        steps.append(state.step)
        state.commit()
        if state.step == 4 and sys.argv[1:] == ["save"]:
            sys.exit(75)


state = hvd.elastic.TorchState(model, optimizer, step=0)
for end in (3, 6):
    train(state, end)
    if hvd.rank() == 0:
        print(model.weight.mean().item(), steps)
