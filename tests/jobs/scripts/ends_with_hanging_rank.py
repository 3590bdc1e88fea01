"""The last rank of a fault-tolerant job hangs, and something happens that has to end all ranks."""

import signal
import sys
import time

import hvd_gossip.torch as hvd
from hvd_gossip.cli.main import end_job_with_error
from hvd_gossip.comm.runtime import shutdown, stall

case, _, on_failure = sys.argv[1:]
hvd.init(on_failure=on_failure)
hvd.barrier()
shutdown.EXIT_GRACE_SECONDS = 0.5
# A timeout from the environment would also apply to the start of the job.
if case == "stall":
    stall.STALL_SHUTDOWN_TIME_SECONDS = 0.5
if case == "end":
    shutdown._exit_limit = 0.5
if hvd.rank() == hvd.size() - 1:
    # Scripts use this signal for timeouts of their own.
    signal.signal(signal.SIGALRM, lambda *_: None)
    time.sleep(1000)
if case == "error" and hvd.rank() == 1:
    raise ArithmeticError("no more")
if case == "disk" and hvd.rank() == 1:
    end_job_with_error("the disk is full")
if case != "end":
    hvd.barrier()
