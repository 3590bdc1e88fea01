"""What the tests of streams share, on real and on pretended GPUs."""

import threading
from concurrent.futures import wait
from contextlib import contextmanager

import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime.progress_thread import ProgressThread

HOLD_SECONDS = 20
ASYNC_OPERATIONS = {
    "allreduce": hvd.allreduce_async,
    "allreduce_": hvd.allreduce_async_,
    "grouped_allreduce": lambda x: hvd.grouped_allreduce_async([x]),
    "allgather": hvd.allgather_async,
    "broadcast": lambda x: hvd.broadcast_async(x, 0),
    "alltoall": hvd.alltoall_async,
    "reducescatter": hvd.reducescatter_async,
    "neighbor_allreduce": lambda x: hvd.neighbor_allreduce_nonblocking(x, graph="complete"),
    "neighbor_allgather": lambda x: hvd.neighbor_allgather_nonblocking(x, graph="complete"),
}
"""If all ranks pass the same constant vector, each result is filled with that constant."""


class Model(nn.Module):
    """Computes elementwise, and so deterministically. The loss is the squared distance from a target."""

    def __init__(self, device, count=5, length=20_032):
        super().__init__()
        self.weights = nn.ParameterList(torch.linspace(-1, 1 + k, length + k, device=device) for k in range(count))

    def forward(self, x, count=None):
        return sum((w - (w.detach() * 3 + x).sin()).square().mean() for w in list(self.weights)[:count])


def batch(step, device):
    return torch.full((), 0.3 * step + hvd.rank(), device=device)


def values(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).cpu()


def wrap(model, optimizer, **options):
    return hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)


def first_tensor(result):
    return result if isinstance(result, torch.Tensor) else result[0]


@contextmanager
def held_threads():
    """Hold up the tasks that the package gives to its threads inside.

    Yields a function that lets them run, waits for them, and returns their number.
    """
    is_released = threading.Event()
    futures = []
    submit = ProgressThread.submit

    def run(function, *arguments):
        assert is_released.wait(HOLD_SECONDS), "a task was needed before it was released"
        return function(*arguments)

    def submit_held(thread, *task):
        futures.append(submit(thread, run, *task))
        return futures[-1]

    def release():
        is_released.set()
        wait(futures)
        for future in futures:
            future.result()
        return len(futures)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ProgressThread, "submit", submit_held)
        yield release
