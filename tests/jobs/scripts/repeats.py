"""Rank 0 dies when an operation is complete, before the ranks agree that it is; three times over."""

import os
import signal
import sys

import torch

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime import recovery, world
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.train.process_group import from_first

hvd.init(on_failure="continue")
number, results = hvd.rank(), []
for operation in (
    lambda: allreduce.sum_(world.current(), torch.ones(1)),
    lambda: hvd.allreduce_(torch.ones(1), op=hvd.Sum),
    lambda: from_first(world.current(), lambda: number),
):
    if hvd.rank() == 0:
        recovery.agree = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
    results.append(int(operation()))
sys.stdout.write(f"{results}\n")
