"""Print the addresses at which the ranks of this job listen, after they have used every library that opens sockets."""

import importlib.util
import os
import sys
from pathlib import Path

import torch

import hvd_gossip.torch as hvd

LISTENING = "0A"
LOOPBACK = ("0100007F", "00000000000000000000000001000000")


def sockets_of(process):
    links = [str(path.readlink()) for path in Path(f"/proc/{process}/fd").iterdir() if path.exists()]
    return {link.removeprefix("socket:[").removesuffix("]") for link in links if link.startswith("socket:")}


# Hydra leaves its own listening socket open in the ranks, which never accept from it.
inherited = sockets_of("self")
if "mpi4py" in sys.argv:
    from mpi4py import MPI  # noqa: F401
hvd.init(on_failure="continue" if "continue" in sys.argv else "abort")
assert "UCX_NET_DEVICES" not in os.environ, "a job that this rank launches may need the network"
methods = [{}]
if "libraries" in sys.argv:
    methods.append({"graph": "ring", "transport": "gloo"})
    if importlib.util.find_spec("horovod"):
        methods.append({"algorithm": "allreduce"})
    hvd.init_process_group()
    torch.distributed.barrier()
optimizers = []
for method in methods:
    model = torch.nn.Linear(2, 1)
    optimizers.append(hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), **method))
    model(torch.ones(2)).sum().backward()
    optimizers[-1].step()

own = sockets_of("self") - inherited
tables = [path for path in (Path("/proc/net/tcp"), Path("/proc/net/tcp6")) if path.exists()]
rows = [line.split() for path in tables for line in path.read_text().splitlines()[1:]]
listening = [row[1] for row in rows if row[3] == LISTENING and row[9] in own]
exposed = hvd.allgather_object([address for address in listening if not address.startswith(LOOPBACK)])
if hvd.rank() == 0:
    print("exposed:", sum(map(len, exposed)), "nccl:", os.environ.get("NCCL_SOCKET_IFNAME"))
