"""Compiles a kernel of Triton, and prints whether SIGUSR1 still reaches the handler that the argument names."""

import faulthandler
import signal
import sys
import tempfile
import threading
import time

import triton
import triton.language as tl
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource

from hvd_gossip.utils import triton_signal
from hvd_gossip.utils.signals import StopSignal, relay_stop_requests


@triton.jit
def kernel(values):
    tl.store(values, 1.0)


def compile_kernel():
    triton.compile(ASTSource(kernel, {"values": "*fp32"}, {}), GPUTarget("cuda", 90, 32))


def signal_after_compiling():
    # On a GPU, the backward pass compiles in another thread.
    thread = threading.Thread(target=compile_kernel)
    thread.start()
    thread.join()
    while not triton_signal.has_native_handler():
        time.sleep(0.01)
    signal.raise_signal(signal.SIGUSR1)


if __name__ == "__main__":
    received = []
    signal.signal(signal.SIGTERM, lambda *_: received.append(True))
    match sys.argv[1]:
        case "relay":
            relay_stop_requests()
            signal_after_compiling()
        case "relay_after_compiling":
            compile_kernel()
            relay_stop_requests()
            signal.raise_signal(signal.SIGUSR1)
        case "stop_signal":
            with StopSignal(received.append):
                signal_after_compiling()
        case "faulthandler":
            with tempfile.TemporaryFile() as file:
                faulthandler.register(signal.SIGUSR1, file)
                relay_stop_requests()
                signal_after_compiling()
                received = [True] * (file.tell() > 0)
    print(len(received) == 1)
