"""MPI ends rank 2 for a fatal error."""

import hvd_gossip.torch as hvd

hvd.init(on_failure="continue")
from mpi4py import MPI  # noqa: E402

if hvd.rank() == 2:
    MPI.COMM_WORLD.Set_errhandler(MPI.ERRORS_ARE_FATAL)
    MPI.COMM_WORLD.Send(b"", 77)
hvd.broadcast_object()
print(hvd.size(), flush=True)
