"""Rank 1 changes its feedback loop in step 20, so that it waits for other messages than the others send.

Arguments: `on_failure`, and `overlap` or nothing.
"""

import sys

import torch

import hvd_gossip.torch as hvd

on_failure, *overlap = sys.argv[1:]
hvd.init(on_failure=on_failure)
model = torch.nn.Linear(3, 4)
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
hvd.DistributedOptimizer(optimizer, graph="ring", overlap=model if overlap else None)
feedback = optimizer.gossip.feedback
for step in range(40):
    if (hvd.rank(), hvd.size(), step) == (1, 4, 20):
        feedback.state.due += 3
    optimizer.zero_grad()
    model(torch.randn(2, 3)).square().mean().backward()
    optimizer.step()
