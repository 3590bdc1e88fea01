"""Handles only the given signal, and needs its data loader's worker until it has saved."""

import multiprocessing
import signal
import sys
from pathlib import Path

from torch.utils.data import DataLoader

import hvd_gossip.torch as hvd

received = []
hvd.init()
signal.signal(signal.Signals[sys.argv[2]], lambda number, _: received.append(number))
# This starts the resource tracker, as a loader with Python's default start method does.
lock = multiprocessing.get_context("spawn").Lock()
batches = iter(DataLoader(range(10**9), num_workers=1, multiprocessing_context="fork"))
Path(sys.argv[1], "ready").touch()
while not received:
    next(batches)
for _ in range(5):
    next(batches)
del lock
print("saved on", signal.Signals(received[0]).name, flush=True)
sys.exit(75)
