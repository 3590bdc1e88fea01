"""Ranks die one after the other in each phase of an average on a lattice. The argument tells whether it overlaps."""

import json
import os
import signal
import sys

import torch

import hvd_gossip.torch as hvd
from hvd_gossip.comm.transport.group_average import Piece
from hvd_gossip.graphs.topologies import lattices

PHASES = ["scatter", "start_halo", "gather"]


def die_in(phase):
    """Die some steps after the rank before this one."""
    function = getattr(Piece, phase)

    def dying(*arguments):
        if hvd.rank() == 0 and optimizer.gossip.step_count >= 5 * (number + 1):
            print(json.dumps(phase), flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        return function(*arguments)

    setattr(Piece, phase, dying)


# A ring counts as a dense lattice, so that even four ranks have two blocks.
lattices.MIN_DEGREE = 2
lattices.MAX_MERGED_BLOCKS = 1
hvd.init(on_failure="continue")
number = hvd.rank()
model = torch.nn.Linear(200_000, 1, bias=False)
overlap = model if sys.argv[1] == "overlap" else None
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), graph="ring", overlap=overlap)
if number < len(PHASES):
    die_in(PHASES[number])
while optimizer.gossip.step_count < 100:
    optimizer.zero_grad()
    (model.weight - number).square().sum().backward()
    optimizer.step()
mean = hvd.allreduce(model.weight.detach())
print(json.dumps([hvd.size(), mean.min().item(), mean.max().item()]), flush=True)
