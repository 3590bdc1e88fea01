"""Rank 2 dies, and an operation of the others fails with an error that does not tell of a death."""

import os
import signal

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.failures import RankFailedError

hvd.init(on_failure="continue")
if hvd.rank() == 2:
    os.kill(os.getpid(), signal.SIGKILL)


def gather():  # as mpi4py does when MPI tells of no error, and sizes have not arrived
    while hvd.size() == 4:
        try:
            world.current().recovery.check()
        except RankFailedError:
            raise MemoryError  # noqa: B904
    return world.current().comm.allgather(hvd.rank())


print(world.current().attempt(gather), flush=True)
