"""Rank 2 dies, and the others call an operation of MPI.COMM_WORLD."""

import os
import signal

import hvd_gossip.torch as hvd

# isort: split
from mpi4py import MPI

hvd.init(on_failure="continue")
if hvd.rank() == 2:
    os.kill(os.getpid(), signal.SIGKILL)
hvd.broadcast_object()
print(hvd.size(), flush=True)
MPI.COMM_WORLD.allreduce(1)
