"""Every algorithm of the table is tested, and takes plain steps if there is only one replica."""

import pytest
import torch
from algorithm_entries import ENTRIES, SIZE, Quadratic, trajectory

from hvd_gossip.algorithms import ALGORITHMS, algorithm
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing.matrix import MatrixMixer


def test_every_entry_of_the_table_is_tested():
    # The default needs more than a mixer, and has tests of its own.
    assert {entry.partition(":")[0] for entry in ENTRIES} == {
        name for name, build in ALGORITHMS.items() if not getattr(build, "asynchronous", False)
    }


@pytest.mark.parametrize("entry", ENTRIES)
def test_one_replica_is_the_plain_optimizer_bit_for_bit(entry):
    task, momentum = Quadratic(1, torch.float32), 0.0 if algorithm(entry).capabilities.has_own_momentum else 0.9
    mixer = MatrixMixer(schedule("ring", 1))
    points = trajectory(entry, mixer, torch.ones(1, SIZE), lambda x: task.gradient(x, slice(None)))
    parameter = torch.nn.Parameter(torch.ones(1, SIZE))
    optimizer = torch.optim.SGD([parameter], lr=0.1, momentum=momentum, weight_decay=0.01)
    decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    for point in points:
        parameter.grad = task.gradient(parameter.detach(), slice(None))
        optimizer.step()
        decay.step()
        assert torch.equal(point, parameter.detach())
