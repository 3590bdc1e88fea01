"""A rank starts this script again as a program of its own, whose spawned child starts MPI for itself."""

import multiprocessing
import subprocess
import sys


def print_size():
    import torch

    import hvd_gossip.torch as hvd

    hvd.init()
    print("size", int(hvd.allreduce(torch.ones(1), op=hvd.Sum)), flush=True)
    return hvd.rank()


if __name__ == "__main__":
    if sys.argv[1:]:
        child = multiprocessing.get_context("spawn").Process(target=print_size)
        child.start()
        child.join()
    elif print_size() == 0:
        subprocess.run([sys.executable, __file__, "program"], check=True)
