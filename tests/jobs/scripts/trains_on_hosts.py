"""Train each case of a list in JSON; print the place of the rank, digests of its models and counts of messages."""

import hashlib
import json
import os
import sys

import torch

import hvd_gossip.torch as hvd

hvd.init()
models, messages = [], []
for graph, algorithm, group_size in json.loads(sys.argv[1]):
    torch.manual_seed(hvd.rank())
    model = torch.nn.Sequential(torch.nn.Linear(64, 400), torch.nn.ReLU(), torch.nn.Linear(400, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hvd.DistributedOptimizer(optimizer, graph=graph, algorithm=algorithm, group_size=group_size)
    for _ in range(10):
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
    models.append(hashlib.sha256(b"".join(x.numpy().tobytes() for x in model.state_dict().values())).hexdigest())
    messages.append(optimizer.gossip.mixer.traffic.messages)
place = [os.uname().nodename, hvd.local_rank(), hvd.local_size()]
sys.stdout.write(json.dumps([hvd.rank(), place, models, messages]) + "\n")
