"""All ranks wait for SIGUSR1, and then exit with status 75."""

import signal
import sys

from mpi4py import MPI

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
MPI.COMM_WORLD.Barrier()
print("ready", flush=True)
signal.sigwait([signal.SIGUSR1])
MPI.Finalize()
sys.exit(75)
