"""A user's script that saves and exits with 75 on a signal, and then resumes.

Arguments: the output folder, the seconds per step until the first signal, and packages to import.
"""

import importlib
import sys
import time
from pathlib import Path

import torch

import hvd_gossip.torch as hvd

STEPS = 200
folder = Path(sys.argv[1])
for name in sys.argv[3:]:
    importlib.import_module(name)

hvd.init()
hvd.should_stop()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model.named_parameters())
path = folder / f"checkpoint{hvd.rank()}.pt"
first = 0
if path.exists():
    saved = torch.load(path)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first = saved["step"]

for step in range(first, STEPS):
    inputs = torch.randn(16, 8, generator=torch.Generator().manual_seed(step * hvd.size() + hvd.rank()))
    optimizer.zero_grad()
    (model(inputs) - inputs[:, :1].sin()).square().mean().backward()
    optimizer.step()
    if step == 3:
        (folder / "training").touch()
    if not first:
        time.sleep(float(sys.argv[2]))
    if hvd.should_stop():
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}, path)
        sys.exit(75)

torch.save(model.state_dict(), folder / f"final{hvd.rank()}.pt")
