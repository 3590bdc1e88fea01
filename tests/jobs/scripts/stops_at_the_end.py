"""Rank 1 is stopped where the others end."""

import os
import signal

import hvd_gossip.torch as hvd

hvd.init()
if hvd.rank() == 1:
    os.kill(os.getpid(), signal.SIGSTOP)
