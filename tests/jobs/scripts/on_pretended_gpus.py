"""Runs commands of `hvd-gossip`, given as JSON, on nodes with four pretended GPUs, and prints the GPUs of each rank."""

import json
import os
import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[2] / "mpi"))

from pretended_cuda import pretended_cuda

from hvd_gossip.cli.main import main
from hvd_gossip.comm.runtime import launcher

# The launcher knows only of the real node.
variable, rank = launcher.read_variable(launcher.LOCAL_RANK)
os.environ[variable] = str(rank % 4)
for words in json.loads(sys.argv[1]):
    with pretended_cuda(pytest.MonkeyPatch()) as cuda:
        cuda.count = 4
        main(words)
    assert cuda.launches, "NCCL was not used"
    sys.stdout.flush()
    # A single write, so that the lines of several ranks do not mix.
    os.write(1, f"rank {rank} used {list(cuda.used)}\n".encode())
