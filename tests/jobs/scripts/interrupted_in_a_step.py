"""Ctrl-C reaches rank 0 while it waits for rank 1 in a step, and rank 1 later; both then take the mean model."""

import os
import signal
import sys
import threading
import time

import torch

import hvd_gossip.torch as hvd

signal.signal(signal.SIGINT, signal.default_int_handler)
hvd.init()
model = torch.nn.Linear(int(sys.argv[2]), 1, bias=False)
torch.nn.init.ones_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
hvd.DistributedOptimizer(optimizer, algorithm=sys.argv[1], allreduce_backend=sys.argv[3])
try:
    for step in range(1, 10**9):
        optimizer.zero_grad()
        model.weight.sum().backward()
        if step == 10:
            threading.Timer(0.3 + hvd.rank(), os.kill, (os.getpid(), signal.SIGINT)).start()
            time.sleep(0.8 * hvd.rank())
        optimizer.step()
except KeyboardInterrupt:
    with hvd.averaged(model):
        sys.stdout.write(f"{model.weight.unique().tolist()}\n")
