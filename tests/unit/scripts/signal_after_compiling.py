"""Compiles a kernel of Triton as the package or as a script does, and prints whether SIGUSR1 still arrives."""

import signal
import sys

import torch
import triton
import triton.language as tl
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource

from hvd_gossip.mixing.kernels.segments import Kernels
from hvd_gossip.utils.signals import StopSignal, VoteSchedule


@triton.jit
def kernel(values):
    tl.store(values, 1.0)


def compile_kernel(*_):
    triton.compile(ASTSource(kernel, {"values": "*fp32"}, {}), GPUTarget("cuda", 90, 32))
    return []


if __name__ == "__main__":
    with StopSignal() as stop:
        votes = VoteSchedule()
        if sys.argv[1] == "package":
            assert Kernels("none", "triton", compile_kernel)._try_out(torch.device("cpu"), torch.float32)
        else:
            compile_kernel()
            votes.restart(1)
        signal.raise_signal(signal.SIGUSR1)
        print(stop.received == signal.SIGUSR1)
