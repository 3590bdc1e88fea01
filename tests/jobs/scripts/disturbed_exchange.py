"""Something happens to rank 2 before its sixth step.

Arguments: the algorithm; `model` for overlap; `kill`, `raise`, or the seconds to sleep.
"""

import os
import signal
import sys
import time

import torch

import hvd_gossip.torch as hvd

algorithm, overlap, event = sys.argv[1:]
hvd.init()
model = torch.nn.Linear(400, 200)
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.1),
    graph="ring",
    algorithm=algorithm,
    overlap=model if overlap == "model" else None,
)
for step in range(8):
    optimizer.zero_grad()
    model(torch.randn(8, 400)).sum().backward()
    if step == 5 and hvd.rank() == 2:
        if event == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if event == "raise":
            raise ArithmeticError("in mid-exchange")
        time.sleep(float(event))
    optimizer.step()
hvd.consensus_distance(model)
print(f"rank {hvd.rank()} is through", flush=True)
