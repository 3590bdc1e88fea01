"""AD-PSGD with a size, a graph and delays that are drawn from the given seed."""

import random
import sys
import time

import torch

import hvd_gossip.torch as hvd

hvd.init()
random.seed(int(sys.argv[1]) * 100 + hvd.rank())
x = torch.nn.Parameter(torch.full((random.Random(sys.argv[1]).choice([1, 12167, 300000]),), float(hvd.rank())))
graph = random.Random(sys.argv[1]).choice(["ring", "random_matching", "star", "one_peer_exponential", "complete"])
partner = random.Random(sys.argv[1]).choice(["graph", "free"])
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([x], lr=0.1), graph=graph, algorithm=f"adpsgd:partner={partner}")
for _ in range(random.randrange(20, 80)):  # ranks leave early, one after the other
    x.grad = torch.zeros_like(x)
    time.sleep(random.choice([0, 0, 0.001, 0.02]))
    optimizer.step()
print("done")
