"""After training, rank 0 runs a backward pass, while the others wait in a barrier or end."""

import _thread
import queue
import sys

import torch

import hvd_gossip.torch as hvd


def backward():
    if sys.argv[2] == "main":
        model(torch.ones(2)).backward()
        return
    # On a GPU, the pass ends in a thread that Python has not started.
    results = queue.Queue()
    _thread.start_new_thread(lambda: results.put(model(torch.ones(2)).backward()), ())
    results.get()


hvd.init()
model = torch.nn.Linear(2, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))
for _ in range(3):
    optimizer.zero_grad()
    backward()
    optimizer.step()
if hvd.rank() == 0:
    backward()
if sys.argv[1] == "barrier":
    hvd.barrier()
