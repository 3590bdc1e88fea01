"""An elastic script as a user of 9260c89 wrote it:

    hvd-gossip launch -np 2 --min-np 2 --host-discovery-script "echo localhost:2" --commit-folder commits \
        python elastic.py [save]

With `save` it stops after the commit of step 12. Without, it continues there, and prints rank 0's losses by step.
"""

import json
import sys

import torch

import hvd_gossip.torch as hvd

hvd.init()
torch.manual_seed(7)
model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression="int4")
data = torch.arange(720.0).square().sin().reshape(-1, 3)
sampler = hvd.elastic.ElasticSampler(data)


@hvd.elastic.run
def train(state):
    losses = {}
    for index, inputs in enumerate(torch.utils.data.DataLoader(data, 8, sampler=sampler)):
        optimizer.zero_grad()
        loss = (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        losses[state.step] = loss.item()
        sampler.record_batch(index, 8)
        state.step += 1
        state.commit()
        if state.step == 12 and sys.argv[1:] == ["save"]:
            sys.exit(75)
    return losses


result = train(hvd.elastic.TorchState(model, optimizer, sampler=sampler, step=0))
if hvd.rank() == 0:
    print(json.dumps(result))
