"""Three tests; the environment variable EVENTS says what happens in the second: `hang`, `fail`, `barrier`."""

import os
import time

from mpi4py import MPI

comm, events = MPI.COMM_WORLD, os.environ["EVENTS"].split()


def test_before():
    assert comm.allreduce(1) == comm.size


def test_the_one():
    if "hang" in events and comm.rank == 1:
        time.sleep(1000)
    if "fail" in events:
        assert comm.rank == 0, "the last rank knows why"
    if "barrier" in events:
        comm.Barrier()


def test_after():
    assert comm.allreduce(1) == comm.size
