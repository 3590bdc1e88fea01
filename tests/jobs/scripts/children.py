"""A rank forks and starts programs, and ends with operations that nobody waits for."""

import atexit
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import mpi4py
import torch

import hvd_gossip.torch as hvd

folder, starter, *python = sys.argv[1:]
mpi4py.rc.initialize = starter != "nobody"
if starter != "package":
    from mpi4py import MPI  # noqa: F401
hvd.init()
hvd.synchronize(hvd.allreduce_async(torch.ones(1)))
if hvd.rank() == 0:
    for action, status in ((hvd.shutdown, 0), (partial(sys.exit, 3), 3), (partial(hvd.allreduce, torch.ones(1)), 1)):
        trace = Path(folder, str(status))
        if (child := os.fork()) == 0:
            atexit.register(trace.touch)
            action()
            sys.exit()
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == status and trace.exists()
    for program in (
        "import hvd_gossip.torch as hvd; hvd.init(); print(hvd.size())",
        "from mpi4py import MPI; print(MPI.COMM_WORLD.size)",
    ):
        assert subprocess.check_output([*python, "-c", program], text=True) == "1\n"
assert hvd.allreduce(torch.ones(1), op=hvd.Sum) == hvd.size()
for _ in range(20 + (starter == "package" and hvd.rank() == 0)):
    hvd.allreduce_async(torch.ones(500_000))
