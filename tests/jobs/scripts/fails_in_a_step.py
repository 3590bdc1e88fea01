"""Rank 2 raises an error at step 5, or exits there.

Arguments: the algorithm and, for an exit, its status as JSON.
"""

import json
import sys

import torch

import hvd_gossip.torch as hvd

hvd.init()
model = torch.nn.Linear(4, 2)
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.1), graph="ring", algorithm=sys.argv[1], allreduce_backend="mpi"
)
for step in range(1000000):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).sum().backward()
    if step == 5 and hvd.rank() == 2:
        if sys.argv[2:]:
            sys.exit(json.loads(sys.argv[2]))
        raise ArithmeticError("what went wrong at step 5")
    optimizer.step()
