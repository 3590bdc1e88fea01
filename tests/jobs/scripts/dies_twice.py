"""Rank i minimizes |x - i|²/2; ranks 2 and 0 die on the way.

Arguments: algorithm, graph, size of groups or 0, and `raise` if they are to die of an error.
"""

import os
import signal
import sys

import torch

import hvd_gossip.torch as hvd
from hvd_gossip.train import extension

extension.load(os.environ.get("EXTENSION"))
hvd.init(on_failure="continue")
number, x = hvd.rank(), torch.nn.Parameter(torch.zeros(3))
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD([x], lr=0.1),
    graph=sys.argv[2],
    algorithm=sys.argv[1],
    allreduce_backend="mpi",
    group_size=int(sys.argv[3]) or None,
)
for step in range(600):
    if (number, step) in ((2, 100), (0, 200)):
        if sys.argv[4:] == ["raise"]:
            raise ArithmeticError("no more")
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    (0.5 * (x - number).square().sum()).backward()
    optimizer.step()
hvd.allreduce(torch.zeros(1))  # without a common clock, ranks learn here who is left
assert (hvd.size(), optimizer.gossip.step_count) == (2, 600)
print(number, hvd.rank(), x.tolist(), flush=True)
