"""A script as a user of 675540c wrote it: mpirun -n 4 python few_bits.py FOLDER [save]

With `save` it takes 120 steps, saves the states of model and optimizer into FOLDER, and takes 3 more.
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
model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
optimizer = hvd.DistributedOptimizer(
    optimizer, model.named_parameters(), algorithm="adaptive_groups:bits=auto,delay=true"
)


def step(number):
    inputs = (torch.arange(24.0) + 24 * (4 * number + hvd.rank())).square().sin().reshape(8, 3)
    optimizer.zero_grad()
    loss = (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    return loss.item()


if saves:
    for number in range(120):
        step(number)
    folder.mkdir(exist_ok=True)
    torch.save(model.state_dict(), folder / f"model_{hvd.rank()}.pt")
    torch.save(optimizer.state_dict(), folder / f"optimizer_{hvd.rank()}.pt")
else:
    model.load_state_dict(torch.load(folder / f"model_{hvd.rank()}.pt"))
    optimizer.load_state_dict(torch.load(folder / f"optimizer_{hvd.rank()}.pt"))
losses = [step(number) for number in range(120, 123)]
parameters = torch.cat([p.detach().flatten() for p in model.parameters()]).tolist()
results = hvd.allgather_object({"losses": losses, "parameters": parameters})
if hvd.rank() == 0:
    print(json.dumps(results))
