"""Ranks that may lose others are in a sum that never ends, for each has a communicator of its own."""

import torch

from hvd_gossip.comm.runtime import stall, world
from hvd_gossip.comm.transport import allreduce

ranks = world.start(on_failure="continue")
ranks.comm = [ranks.comm.Dup() for _ in range(ranks.size)][ranks.rank]
stall.STALL_SHUTDOWN_TIME_SECONDS = 1.0
allreduce.sum_(ranks, torch.ones(3))
