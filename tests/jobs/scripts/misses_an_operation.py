"""After some operations of all ranks, one of them ends, or calls the first where the others call the second.

Arguments: `exit`, `shutdown` or `differ`; that rank; the names of the operations.
"""

import sys
import time

import torch

import hvd_gossip.torch as hvd

event, rank, *names = sys.argv[1:]
hvd.init()
model, x = torch.nn.Linear(4, 2), torch.ones(3)
options = {
    "step": {"graph": "ring"},
    "overlap": {"graph": "ring", "overlap": model},
    "gloo": {"graph": "ring", "overlap": model, "transport": "gloo"},
    "average": {"algorithm": "allreduce", "allreduce_backend": "mpi"},
}


def step():
    optimizer.zero_grad()
    model(torch.randn(8, 4)).sum().backward()
    optimizer.step()


calls = {
    "allreduce": lambda: hvd.allreduce(x, name="loss"),
    "async": lambda: hvd.synchronize(hvd.allreduce_async(x)),
    "broadcast": lambda: hvd.broadcast(x, 0, name="loss"),
    "neighbors": lambda: hvd.neighbor_allreduce(x),
    "pair": lambda: hvd.pair_gossip(x, hvd.rank() ^ 1),
    "distance": lambda: hvd.consensus_distance(model),
    "join": hvd.join,
    "barrier": torch.distributed.barrier,
}
if "barrier" in names:
    hvd.init_device_mesh(1, "cpu")
used = {name: options[name] for name in names if name in options}
for options in used.values():
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), **options)
call = [calls.get(name, step) for name in names]
if event == "differ":
    for one in call * 2:
        one()
    call[hvd.rank() != int(rank)]()
else:
    for repetition in range(5):
        if repetition == 3 and hvd.rank() == int(rank):
            if event == "exit":
                sys.exit(0)
            hvd.shutdown()
            time.sleep(60)
            break
        if names != ["join"] or repetition > 3:
            call[0]()
