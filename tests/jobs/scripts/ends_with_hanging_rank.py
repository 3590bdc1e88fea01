"""The last rank of a fault-tolerant job hangs, and something happens that has to end all ranks."""

import sys
import time

import hvd_gossip.torch as hvd
from hvd_gossip.cli.main import end_job_with_error
from hvd_gossip.comm.runtime import shutdown, stall

case = sys.argv[1]
# With "continue", an uncaught error would end its rank alone.
hvd.init(on_failure="abort" if case == "error" else "continue")
hvd.barrier()
shutdown.EXIT_GRACE_SECONDS = 0.5
if case in ("stall", "end"):
    stall.STALL_SHUTDOWN_TIME_SECONDS = 0.5
if hvd.rank() == hvd.size() - 1:
    time.sleep(1000)
if case == "error" and hvd.rank() == 1:
    raise ArithmeticError("no more")
if case == "disk" and hvd.rank() == 1:
    end_job_with_error("the disk is full")
if case != "end":
    hvd.barrier()
