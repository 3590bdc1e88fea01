"""Run a command of `hvd-gossip`, and fail if it has imported MPI or Horovod."""

import sys

from hvd_gossip.cli.main import main

main(sys.argv[1:])
assert "mpi4py.MPI" not in sys.modules and "horovod" not in sys.modules
