"""Handles only the given signal, and needs its data loader's worker until it has saved."""

import signal
import sys
from pathlib import Path

from torch.utils.data import DataLoader

import hvd_gossip.torch as hvd

received = []
hvd.init()
signal.signal(signal.Signals[sys.argv[2]], lambda number, _: received.append(number))
batches = iter(DataLoader(range(10**9), num_workers=1, multiprocessing_context="fork"))
Path(sys.argv[1], "ready").touch()
while not received:
    next(batches)
for _ in range(5):
    next(batches)
print("saved on", signal.Signals(received[0]).name, flush=True)
sys.exit(75)
