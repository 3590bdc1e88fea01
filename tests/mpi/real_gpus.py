"""Streams and CUDA graphs for the tests marked `gpu`. In a rehearsal on CPUs, streams do nothing."""

import os
from contextlib import contextmanager, nullcontext

import pytest
import torch

from hvd_gossip import torch as hvd
from hvd_gossip.utils import accelerator

CYCLES_PER_MS = 1.7e6
LATE_GOSSIP = "gossip:delay=true,tolerance=1e9"
ON_GPUS = [
    pytest.mark.gpu,
    pytest.mark.ranks(2, 4, reason="one rank sends nothing"),
    pytest.mark.timeout(60),
    # PyTorch warns of side streams and of cuDNN's weights, and an error on one rank would leave the others waiting.
    pytest.mark.filterwarnings("default::UserWarning", "default::RuntimeWarning"),
]


class RealGpu:
    """This rank's GPU.

    Attributes:
        transport: NCCL if it sees a GPU or a host for each rank, and otherwise MPI. Gloo rehearses for NCCL.
    """

    def __init__(self):
        self.is_present = torch.cuda.is_available()
        has_own_host = "NCCL_HOSTID" in os.environ
        if self.is_present:
            self.device = torch.device("cuda", hvd.local_rank() % torch.cuda.device_count())
            torch.cuda.set_device(self.device)
            self.transport = "nccl" if has_own_host or torch.cuda.device_count() >= hvd.size() else "mpi"
        else:
            self.device = torch.device("cpu")
            self.transport = "gloo" if has_own_host else "mpi"

    def with_transport(self, options, transport=None):
        """Return the options of an optimizer with the name of a transport."""
        key = "allreduce_backend" if options.get("algorithm") == "allreduce" else "transport"
        return {key: transport or self.transport, **options}

    def delay(self, milliseconds):
        """Hold up the current stream."""
        if self.is_present:
            torch.cuda._sleep(int(milliseconds * CYCLES_PER_MS))

    def drain(self):
        if self.is_present:
            torch.cuda.synchronize()

    def restart(self):
        """Close all communicators, so that the next optimizer is the only one."""
        self.drain()
        hvd.shutdown()
        hvd.init()

    def new_stream(self):
        return torch.cuda.Stream() if self.is_present else None

    def on(self, stream):
        return torch.cuda.stream(stream) if self.is_present else nullcontext()

    def order(self, first, then):
        """Let one stream wait for another. None is the current one."""
        if self.is_present:
            (then or torch.cuda.current_stream()).wait_stream(first or torch.cuda.current_stream())

    @contextmanager
    def late_second_streams(self, milliseconds):
        """Let all work on the package's second streams begin late, as behind a slow link."""
        beside = accelerator.beside

        @contextmanager
        def late(places):
            with beside(places):
                if places:
                    self.delay(milliseconds)
                yield

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(accelerator, "beside", late)
            yield

    def capture(self, model, inputs, meanwhile=lambda: None):
        """Capture a forward and a backward pass, call a function between them, and return the replay."""
        if self.is_present:
            graph = torch.cuda.CUDAGraph()
            # Streams come from a small pool, so an older one might be NCCL's by now.
            with torch.cuda.graph(graph, stream=torch.cuda.Stream()):
                loss = model(inputs)
                meanwhile()
                loss.backward()
            return graph.replay
        meanwhile()
        parameters = list(model.parameters())
        for parameter in parameters:
            parameter.grad = torch.zeros_like(parameter)
        captured = [parameter.grad for parameter in parameters]
        return lambda: torch._foreach_copy_(captured, torch.autograd.grad(model(inputs), parameters))
