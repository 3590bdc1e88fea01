"""Ranks step, join, shut down and exit at different times."""

import sys
import time

import torch

import hvd_gossip.torch as hvd

for algorithm, options in (("dpsgd", {"graph": "ring:directed=true"}), ("adpsgd", {"graph": "ring"})):
    hvd.init()
    model = torch.nn.Linear(4, 2)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), algorithm=algorithm, **options)
    handle = hvd.allreduce_async(torch.ones(1), name="late") if hvd.rank() else None
    for step in range(6 if algorithm == "dpsgd" else 3 + hvd.rank()):
        if step == 2 + hvd.rank() % 2:
            time.sleep(3)
        optimizer.zero_grad()
        model(torch.randn(8, 4)).sum().backward()
        optimizer.step()
    hvd.synchronize(handle or hvd.allreduce_async(torch.ones(1), name="late"))
    if algorithm == "dpsgd":
        for _ in range(hvd.rank()):
            time.sleep(3 / hvd.size())
            optimizer.step()
            hvd.allreduce(torch.ones(1))
        hvd.join()
    if hvd.rank() == 0:
        time.sleep(3)
    if algorithm == "dpsgd":
        hvd.shutdown()
if hvd.rank():
    time.sleep(3)
sys.exit(0)
