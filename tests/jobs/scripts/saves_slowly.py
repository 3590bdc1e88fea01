"""Rank 0 exits with status 75 at once, and rank 1 long after the time that an error would leave it."""

import sys
import time

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime import shutdown

shutdown.EXIT_GRACE_SECONDS = 0.1
hvd.init()
if hvd.rank() == 1:
    time.sleep(2)
    print("saved")
sys.exit(75)
