"""What training leaves to the garbage collector, and that a forked child never frees it."""

import gc
import os
import weakref

import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd

pytestmark = [pytest.mark.usefixtures("initialized"), pytest.mark.filterwarnings("ignore:.*use of fork")]
LATE = {"algorithm": "gossip:delay=true", "compression": "int4"}


@pytest.fixture
def paused_collector():
    gc.disable()
    yield
    gc.enable()


def train(options, steps=3):
    """Return weak references to a weight and to the losses of a training that is then dropped."""
    torch.manual_seed(0)
    model = nn.Linear(4, 4)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), **options)

    def step():
        optimizer.zero_grad()
        loss = model(torch.randn(8, 4)).square().mean()
        loss.backward()
        optimizer.step()
        return weakref.ref(loss)

    losses = [step() for _ in range(steps)]
    return weakref.ref(model.weight), losses


def in_child(function):
    """Return whether a function returns True in a forked child."""
    if (child := os.fork()) == 0:
        try:
            os._exit(int(not function()))
        finally:
            os._exit(2)
    return os.waitpid(child, 0)[1] == 0


class Cycle:
    def __init__(self):
        self.itself = self


@pytest.mark.usefixtures("paused_collector")
@pytest.mark.parametrize("options", [{"compression": "int4"}, LATE, {"graph": "ring"}], ids=str)
def test_a_child_collects_its_own_garbage_but_not_an_earlier_training(options):
    weight, _ = train(options)
    # The next optimizer releases what the dropped one has left.
    train(options)
    inherited = weakref.ref(Cycle())
    was_alive = weight() is not None

    def collect():
        own = weakref.ref(Cycle())
        gc.collect()
        return own() is None and inherited() is not None and (weight() is not None) == was_alive

    assert in_child(collect)
    gc.collect()
    assert inherited() is None and weight() is None


@pytest.mark.usefixtures("paused_collector")
def test_a_fork_leaves_the_collector_on_or_off():
    assert in_child(lambda: not gc.isenabled()) and not gc.isenabled()
    gc.enable()
    assert in_child(gc.isenabled) and gc.isenabled()


@pytest.mark.usefixtures("paused_collector")
def test_gossip_reads_the_loss_without_keeping_it():
    _, losses = train(LATE, steps=60)
    assert not any(loss() is not None for loss in losses)
