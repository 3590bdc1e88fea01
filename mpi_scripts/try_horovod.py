"""Average a tensor by Horovod on the device on which `hvd-gossip train` would train, or print why that fails.

    mpirun -n 4 python mpi_scripts/try_horovod.py [options of hvd-gossip train]

Only a trial tells: Horovod may be built for CPUs or for other GPUs, and NCCL refuses ranks that share a GPU.
"""

import sys

import torch

from hvd_gossip.cli.main import parse
from hvd_gossip.comm.runtime import shutdown, world
from hvd_gossip.comm.transport.horovod import HorovodMean
from hvd_gossip.train.backends import device as devices

_, arguments = parse(["train", *sys.argv[1:]])
ranks = world.start()
try:
    device = devices.choose(arguments.device, ranks.local_rank, ranks.local_size)
except ValueError:
    # Horovod is not at fault, and the training says what is.
    device = torch.device("cpu")
try:
    HorovodMean(ranks).mean_(torch.ones(8, device=device), 0)
except (RuntimeError, ValueError) as error:
    print(f"reason: {error}", flush=True)
    shutdown.abort(1)
