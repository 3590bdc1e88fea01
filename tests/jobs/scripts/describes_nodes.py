"""Print the nodes that the optimizer and the hook see, and the hosts that NCCL would see."""

import json
import os
import sys

import torch
import torch.distributed as dist

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport.script_group import ScriptGroup

hvd.init()
mesh = hvd.init_device_mesh(device_type="cpu")
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([torch.nn.Parameter(torch.zeros(8))]), transport="gloo")
found = {
    "arguments": sys.argv[1:],
    "nodes": world.current().nodes(),
    "nodes of the hook": ScriptGroup(None, torch.device("cpu")).nodes,
    "places": hvd.allgather_object([hvd.cross_rank(), hvd.local_rank()]),
    "mesh": mesh.mesh.tolist(),
    "bits": optimizer.gossip.bits,
    "hosts": len(set(hvd.allgather_object(os.environ["NCCL_HOSTID"]))),
}
if hvd.rank() == 0:
    print(json.dumps(found))
dist.destroy_process_group()
hvd.shutdown()
