"""Rank 2 is killed in a job without `on_failure`."""

import atexit
import os
import signal
import sys

import hvd_gossip.torch as hvd

when = sys.argv[1]


def die_if(is_time):
    if is_time and os.environ["OMPI_COMM_WORLD_RANK"] == "2":
        os.kill(os.getpid(), signal.SIGKILL)


# This handler runs after the ranks have met at the end of the program.
atexit.register(die_if, when == "in a handler")
hvd.init()
hvd.barrier()
die_if(when != "in a handler")
if when == "before a barrier":
    hvd.barrier()
