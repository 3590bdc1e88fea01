"""Ranks exit one after the other, without an error."""

import contextlib
import sys
import time

import hvd_gossip.torch as hvd

hvd.init()
with contextlib.suppress(SystemExit):
    sys.exit(7)  # caught: no failure
time.sleep(2 * hvd.rank())
sys.exit(0)
