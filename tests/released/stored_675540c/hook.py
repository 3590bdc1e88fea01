"""A DDP script as a user of 675540c wrote it:

    torchrun --standalone --local-addr 127.0.0.1 --nproc_per_node 2 hook.py FOLDER [save]

With `save` it takes 12 steps, saves model, optimizer and the hook's state into FOLDER, and takes 3 more.
Without, it loads them and takes the same 3 steps. It prints rank 0's losses of these.
"""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from hvd_gossip.ddp import Int4State, int4_hook

dist.init_process_group("gloo")
path = Path(sys.argv[1]) / f"rank_{dist.get_rank()}.pt"
torch.manual_seed(7)
model = torch.nn.Sequential(torch.nn.Linear(3, 40), torch.nn.Tanh(), torch.nn.Linear(40, 1))
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
state = Int4State(compression="int4")
model.register_comm_hook(state, int4_hook)
parts = {"model": model, "optimizer": optimizer, "hook": state}


def step(number):
    inputs = (torch.arange(24.0) + 24 * (4 * number + dist.get_rank())).square().sin().reshape(8, 3)
    optimizer.zero_grad()
    loss = (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    return loss.item()


if sys.argv[2:] == ["save"]:
    for number in range(12):
        step(number)
    path.parent.mkdir(exist_ok=True)
    torch.save({name: part.state_dict() for name, part in parts.items()} | {"pickled": state}, path)
else:
    stored = torch.load(path, weights_only=False)
    for name, part in parts.items():
        part.load_state_dict(stored[name])
losses = [step(number) for number in range(12, 15)]
if dist.get_rank() == 0:
    print(json.dumps(losses))
