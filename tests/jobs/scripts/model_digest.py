"""Train on a ring with the given algorithm, and print a digest of the model of each rank."""

import hashlib
import sys

import torch

import hvd_gossip.torch as hvd

hvd.init()
torch.manual_seed(hvd.rank())
model = torch.nn.Sequential(torch.nn.Linear(64, 100), torch.nn.ReLU(), torch.nn.Linear(100, 10))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="ring", algorithm=sys.argv[1])
for _ in range(20):
    optimizer.zero_grad()
    model(torch.randn(8, 64)).square().mean().backward()
    optimizer.step()
digest = hashlib.sha256(b"".join(x.numpy().tobytes() for x in model.state_dict().values())).hexdigest()
sys.stdout.write(f"rank {hvd.rank()} of {hvd.size()} has {digest}\n")
