"""A sharded script as a user of 675540c wrote it: mpirun -n 4 python sharded.py FOLDER [save]

With `save` it takes 12 steps, saves two replicas of two shards into FOLDER, and takes 3 more.
Without, it loads them and takes the same 3 steps. It prints the losses of these.
"""

import json
import sys

import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.fsdp import fully_shard

import hvd_gossip.torch as hvd

hvd.init()
mesh = hvd.init_device_mesh(shard_size=2)
torch.manual_seed(7)
model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
fully_shard(model, mesh=mesh["shard"])
optimizer = hvd.DistributedOptimizer(
    torch.optim.AdamW(model.parameters(), lr=0.05), model.named_parameters(), compression="int4"
)
checkpoint = {"replicas": hvd.ReplicaState(model, optimizer)}


def step(number):
    inputs = (torch.arange(24.0) + 24 * (4 * number + hvd.rank())).square().sin().reshape(8, 3)
    optimizer.zero_grad()
    loss = (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    return loss.item()


if sys.argv[2:] == ["save"]:
    for number in range(12):
        step(number)
    dcp.save(checkpoint, checkpoint_id=sys.argv[1])
else:
    dcp.load(checkpoint, checkpoint_id=sys.argv[1])
results = hvd.allgather_object([step(number) for number in range(12, 15)])
if hvd.rank() == 0:
    print(json.dumps(results))
