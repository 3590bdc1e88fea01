"""Trains with each of the given options in turn, with `hvd.shutdown()` right after the last step."""

import json
import sys

import torch

import hvd_gossip.torch as hvd

for options in json.loads(sys.argv[1]):
    hvd.init()
    model = torch.nn.Linear(200, 150)
    overlap = model if options.pop("overlap", False) else None
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), overlap=overlap, **options)
    for _ in range(8):
        optimizer.zero_grad()
        model(torch.randn(4, 200)).square().mean().backward()
        optimizer.step()
    hvd.shutdown()
print("ended", flush=True)
