"""All ranks but the first give the null communicator to `init`."""

import hvd_gossip.torch as hvd

# isort: split
from mpi4py import MPI

comm = MPI.COMM_WORLD.Split(0 if MPI.COMM_WORLD.rank == 0 else MPI.UNDEFINED)
hvd.init(comm)
MPI.COMM_WORLD.Barrier()
