"""Use Horovod and this package together.

Arguments: the orders of imports, of `init` and of `shutdown`, each as names with commas.
"""

import importlib
import sys

import torch

MODULES = {"mpi": "mpi4py.MPI", "horovod": "horovod.torch", "ours": "hvd_gossip.torch"}
imports, inits, ends = sys.argv[1:4]
modules = {name: importlib.import_module(MODULES[name]) for name in imports.split(",")}
ours, horovod = modules["ours"], modules["horovod"]
for name in inits.split(","):
    modules[name].init()
model = torch.nn.Linear(50, 50)
optimizer = ours.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="ring")
for _ in range(20):
    total = horovod.allreduce(torch.ones(3), op=horovod.Sum)
    model(torch.ones(2, 50)).sum().backward()
    optimizer.step()
    assert total.tolist() == [float(ours.size())] * 3
assert (ours.rank(), ours.size()) == (horovod.rank(), horovod.size())
for name in filter(None, ends.split(",")):
    modules[name].shutdown()
print("ranks agree", flush=True)
