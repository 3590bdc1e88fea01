"""Train with the default and without compression; print digests of the replicas, and what rank 0's host has sent."""

import hashlib
import json
from pathlib import Path

import torch
from torch import nn

import hvd_gossip.torch as hvd

STEPS = 10


def sent_by_host() -> int:
    hvd.barrier()
    lines = Path("/proc/net/dev").read_text().splitlines()
    sent = next(int(line.split()[9]) for line in lines if "eth0:" in line)
    hvd.barrier()
    return sent


def train(compression: str) -> dict:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(500, 500), nn.Tanh(), nn.Linear(500, 500))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=10.0), compression=compression)
    torch.manual_seed(hvd.rank())
    for step in range(2 + STEPS):
        if step == 2:
            # The first mean takes bfloat16.
            before = sent_by_host()
        inputs = torch.randn(32, 500)
        optimizer.zero_grad()
        loss = (model(inputs) - inputs).square().mean()
        loss.backward()
        optimizer.step()
    sent = sent_by_host() - before
    values = nn.utils.parameters_to_vector(model.parameters()).detach()
    replicas = hvd.allgather_object(hashlib.sha256(values.numpy().tobytes()).hexdigest())
    return {"replicas": replicas, "sent copies": sent / STEPS / values.nbytes, "loss": loss.item()}


hvd.init()
results = {compression: train(compression) for compression in ("auto", "none")}
if hvd.rank() == 0:
    print(json.dumps(results))
