"""A user's script that reads with two workers, saves and exits with 75 on a signal, and then resumes.

Arguments: the output folder, the start method of the workers, and the step at which it waits for the signal.
"""

import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import hvd_gossip.torch as hvd

STEPS = 20


def train(folder, method, last_step):
    hvd.init()
    hvd.should_stop()
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    data = torch.randn(hvd.size(), STEPS, 8, 4)[hvd.rank()]
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model.named_parameters())
    path = folder / f"checkpoint{hvd.rank()}.pt"
    first = 0
    if path.exists():
        saved = torch.load(path)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first = saved["step"]
    workers = {} if method == "none" else {"num_workers": 2, "multiprocessing_context": method}
    batches = iter(DataLoader(data[first:], batch_size=None, **workers))
    for step in range(first, STEPS):
        optimizer.zero_grad()
        model(next(batches)).square().mean().backward()
        optimizer.step()
        if step == last_step:
            (folder / "waiting").touch()
            while not hvd.should_stop():
                time.sleep(0.02)
            # The workers are still there.
            assert len(list(batches)) == STEPS - step - 1
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}, path)
            sys.exit(75)
    if hvd.rank() == 0:
        torch.save(model.state_dict(), folder / "final.pt")


if __name__ == "__main__":
    train(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
