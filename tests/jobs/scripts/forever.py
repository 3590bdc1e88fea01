"""Each rank prints its process ID, and communicates without end."""

import os
import time

import torch

import hvd_gossip.torch as hvd

hvd.init()
print(os.getpid(), flush=True)
while True:
    hvd.allreduce(torch.ones(1))
    time.sleep(0.01)
