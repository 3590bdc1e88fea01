"""Ranks train for different numbers of steps, and call `hvd.shutdown()` when they are done.

Arguments: the algorithm, `on_failure`, and the ranks that call it; the others just end.
"""

import sys

import torch

import hvd_gossip.torch as hvd

algorithm, on_failure, callers = sys.argv[1:]
hvd.init(on_failure=on_failure)
rank = hvd.rank()
x = torch.nn.Parameter(torch.zeros(100))
optimizer = hvd.DistributedOptimizer(torch.optim.Adam([x], lr=0.1), algorithm=algorithm, graph="ring")
for _ in range(5 + 20 * rank):
    x.grad = torch.ones_like(x)
    optimizer.step()
if str(rank) in callers:
    hvd.shutdown()
print(f"rank {rank} has ended", flush=True)
