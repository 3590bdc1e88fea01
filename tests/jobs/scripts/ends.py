"""Rank 1 ends in some way while all train; each rank leaves traces in a folder if it ends as Python does."""

import atexit
import os
import sys
import threading
import time
from pathlib import Path

import torch

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime import shutdown

folder, on_failure, algorithm, *ways = sys.argv[1:]
rank = int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["PMI_RANK"])
# Only the limit for a thread that never ends is meant to expire, and not those that a loaded machine could exceed.
shutdown.EXIT_GRACE_SECONDS = shutdown.HANDLER_SECONDS = 60.0
if "endless" not in ways:
    shutdown.THREAD_SECONDS = 30.0


class Model(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x).sum()


class Finalized:
    seconds = 1.5 if "slow" in ways and rank == 0 else 0

    # Ranks that can go on without each other, and fail together, leave only a moment for each other's finalizers.
    awaited = f"{folder}/finalizer{1 - rank}" if on_failure == "continue" and "all" in ways else folder

    def __del__(self, sleep=time.sleep, make=os.mkdir, exists=os.access, path=f"{folder}/finalizer{rank}"):
        sleep(self.seconds)
        make(path)
        while not exists(self.awaited, 0):
            sleep(0.01)


def fail():
    raise ArithmeticError("no more")


if "mpi4py" in ways:
    from mpi4py import MPI  # noqa: F401
atexit.register(Path(folder, f"handler{rank}").touch)
atexit.register(time.sleep, 0.5 * (rank == 0))
atexit.register(hvd.shutdown)
hvd.init(on_failure=on_failure)
finalized, log = Finalized(), Path(folder, f"log{rank}").open("w")
log.write("written")
model = Model(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
hvd.DistributedOptimizer(optimizer, graph="ring", algorithm=algorithm, overlap=model if "overlap" in ways else None)
for step in range(5):
    if step == 3 and (rank == 1 or "all" in ways):
        if "endless" in ways:
            threading.Thread(target=threading.Event().wait).start()
        if "thread" in ways:
            threading.Thread(target=fail).start()
            threading.Event().wait()
        if "exit" in ways:
            sys.exit(3)
        if "early" in ways:
            break
        if "error" in ways:
            fail()
    model(torch.ones(3)).backward()
    optimizer.step()
else:
    hvd.barrier()
