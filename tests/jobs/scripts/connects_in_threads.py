"""Send a first message to every rank while a second thread polls MPI, as those of overlap and of Horovod do."""

import os
import threading
import time

from hvd_gossip.comm.runtime import mpi as MPI

comm = MPI.COMM_WORLD
is_done = threading.Event()


def poll() -> None:
    while not is_done.is_set():
        MPI.COMM_SELF.Iprobe()
        os.sched_yield()


thread = threading.Thread(target=poll)
thread.start()
others = [rank for rank in range(comm.Get_size()) if rank != comm.Get_rank()]
requests = [comm.Irecv(bytearray(8), rank) for rank in others]
requests += [comm.Isend(bytes(8), rank) for rank in others]
while not MPI.Request.Testall(requests):
    time.sleep(1e-3)
is_done.set()
thread.join()
print("done")
