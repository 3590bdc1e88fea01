"""A script that averages gradients in 4 bits: mpirun -n 4 python script.py FOLDER [save]

With `save` it takes 12 steps, saves the states of model and optimizer into FOLDER, and takes 3 more.
Without, it loads them and takes the same 3 steps. It prints a digest of each rank's parameters after them.

Gradients are fractions of integers, and the learning rate and the momentum are powers of two. So all processors give
the same bits, whether or not they fuse multiplications and additions.
"""

import hashlib
import json
import sys
from pathlib import Path

import torch

import hvd_gossip.torch as hvd

hvd.init()
folder = Path(sys.argv[1])
model = torch.nn.Linear(20, 15)
for parameter in model.parameters():
    torch.nn.init.zeros_(parameter)
optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5)
# Each parameter has a pass of its own. Undeclared passes would each be rounded to 4 bits.
optimizer = hvd.DistributedOptimizer(
    optimizer, model.named_parameters(), compression="int4", backward_passes_per_step=2
)


def step(number):
    optimizer.zero_grad()
    for parameter in model.parameters():
        index = torch.arange(parameter.numel()).view_as(parameter)
        noise = (index + 331 * (4 * number + hvd.rank())) ** 2 % 1009 - 400
        (parameter * (noise * 2 ** (index % 7) / 4096)).sum().backward()
    optimizer.step()


if sys.argv[2:] == ["save"]:
    for number in range(12):
        step(number)
    folder.mkdir(exist_ok=True)
    if hvd.rank() == 0:
        torch.save(model.state_dict(), folder / "model.pt")
    torch.save(optimizer.state_dict(), folder / f"optimizer_{hvd.rank()}.pt")
else:
    model.load_state_dict(torch.load(folder / "model.pt"))
    optimizer.load_state_dict(torch.load(folder / f"optimizer_{hvd.rank()}.pt"))
for number in range(12, 15):
    step(number)
parameters = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
digests = hvd.allgather_object(hashlib.sha256(parameters.numpy().tobytes()).hexdigest())
if hvd.rank() == 0:
    print(json.dumps(digests))
