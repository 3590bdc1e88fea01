"""Prints how many connections `hvd.init_device_mesh` opens on each rank, and a sum over a replica."""

import json
from pathlib import Path

import torch

import hvd_gossip.torch as hvd


def count_sockets():
    return sum(path.exists() and path.is_socket() for path in Path("/proc/self/fd").iterdir())


hvd.init()
before = count_sockets()
mesh = hvd.init_device_mesh(shard_size=2, device_type="cpu")
hvd.barrier()
opened = count_sockets() - before
# The allreduce opens a connection, which a rank that is still counting would include.
hvd.barrier()
total = torch.ones(1)
torch.distributed.all_reduce(total, group=mesh["shard"].get_group())
torch.distributed.barrier()
results = hvd.allgather_object([opened, total.item()])
if hvd.rank() == 0:
    print(json.dumps(results))
