"""Train with AD-PSGD while one rank is slow, with a learning rate schedule and validation.

    mpirun -n 4 python mpi_scripts/examples/slow_rank.py

The last rank sleeps in each step. Periods of equal time take the place of epochs, so that no rank waits for it.
"""

import math
import time

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F

import hvd_gossip.torch as hvd

PERIODS = 3
PERIOD_SECONDS = 2.0

hvd.init()
digits = load_digits()
images = torch.tensor(digits.data, dtype=torch.float32) / 16
labels = torch.tensor(digits.target)

torch.manual_seed(0)  # the same initial model on all ranks
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
torch.manual_seed(hvd.rank())
optimizer = torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.9)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), algorithm="adpsgd", graph="random_ring")

# The schedule follows the clock, because the ranks take different numbers of steps.
progress = 0.0
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: (1 + math.cos(math.pi * progress)) / 2)

for period in range(PERIODS):
    start = time.monotonic()
    while (elapsed := time.monotonic() - start) < PERIOD_SECONDS:
        batch = torch.randint(1400, (32,))  # from all samples, since a slow rank would not finish its shard
        optimizer.zero_grad()
        F.cross_entropy(model(images[batch]), labels[batch]).backward()
        time.sleep(0.1 if hvd.rank() == hvd.size() - 1 else 0.01)
        optimizer.step()
        progress = (period + elapsed / PERIOD_SECONDS) / PERIODS
        scheduler.step()

    with hvd.averaged(model), torch.no_grad():
        accuracy = (model(images[1400:]).argmax(dim=1) == labels[1400:]).float().mean().item()
    steps = hvd.allgather_object(optimizer.gossip.step_count)
    if hvd.rank() == 0:
        print(f"accuracy {accuracy:.1%}, learning rate {scheduler.get_last_lr()[0]:.3f}, steps {steps}")
