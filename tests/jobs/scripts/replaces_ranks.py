"""Ranks 1 and 2 die and are replaced; then all print where they are."""

import os
import signal
import sys

from hvd_gossip.comm.runtime import job, world

ranks = world.start(on_failure="replace")
if job.REPLACES not in os.environ:
    if ranks.rank in (1, 2):
        os.kill(os.getpid(), signal.SIGKILL)
    while ranks.size > 2:
        ranks.barrier()
    world.replace_dead()
ranks = world.current()
sys.stdout.write(f"{ranks.rank} {os.uname().nodename} {ranks.local_rank} {ranks.local_size}\n")
