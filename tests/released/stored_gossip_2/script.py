"""A script with late steps of gossip: mpirun -n 2 python script.py FOLDER [save]

With `save` it takes 63 steps, saves the states of model and optimizer into FOLDER, and takes 3 more.
Without, it loads them and takes the same 3 steps. It prints the losses of these and the parameters after them.
"""

import json
import sys
from pathlib import Path

import torch

import hvd_gossip.torch as hvd

hvd.init()
folder, saves = Path(sys.argv[1]), sys.argv[2:] == ["save"]
torch.manual_seed(7)
model = torch.nn.Sequential(torch.nn.Linear(3, 30), torch.nn.Tanh(), torch.nn.Linear(30, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
options = {"algorithm": "gossip:delay=true,tolerance=1", "compression": "int4"}
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters(), **options)


def step(number):
    inputs = (torch.arange(24.0) + 24 * (4 * number + hvd.rank())).square().sin().reshape(8, 3)
    optimizer.zero_grad()
    loss = (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    return loss.item()


if saves:
    for number in range(63):
        step(number)
    assert optimizer.gossip.feedback.run > 1
    folder.mkdir(exist_ok=True)
    torch.save(model.state_dict(), folder / f"model_{hvd.rank()}.pt")
    torch.save(optimizer.state_dict(), folder / f"optimizer_{hvd.rank()}.pt")
else:
    model.load_state_dict(torch.load(folder / f"model_{hvd.rank()}.pt"))
    optimizer.load_state_dict(torch.load(folder / f"optimizer_{hvd.rank()}.pt"))
losses = [step(number) for number in range(63, 66)]
parameters = torch.cat([p.detach().flatten() for p in model.parameters()]).tolist()
results = hvd.allgather_object({"losses": losses, "parameters": parameters})
if hvd.rank() == 0:
    print(json.dumps(results))
