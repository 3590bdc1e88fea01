"""However many replicas are evaluated at once, each gets the result that it has alone."""

import pytest
import torch
from torch import nn

from hvd_gossip.sim import Stack
from hvd_gossip.tasks import Metric, Task
from hvd_gossip.tasks.base import ACCURACY, LabeledSamples
from hvd_gossip.train.backends.evaluation import chunk_length, evaluate, stacked_totals
from hvd_gossip.train.backends.totals import LoadedBatch
from hvd_gossip.train.interruptions import StopCheck
from hvd_gossip.train.process_group import SingleProcess

BY_NUMPY = Metric("hits", lambda outputs, labels: torch.tensor(outputs.numpy().argmax(1) == labels.numpy()))


@pytest.mark.parametrize("metric", [ACCURACY, BY_NUMPY])
@pytest.mark.parametrize("n", [3, 70, 90])
def test_each_replica_has_its_own_result(n, metric):
    torch.manual_seed(n)
    samples, cpu = LabeledSamples(torch.randn(150, 4), torch.randint(3, (150,))), torch.device("cpu")
    task, stack = Task("points", samples, samples, {}, "drawn", metric=metric), Stack(nn.Linear(4, 3), n)
    stack.buffers[0].normal_()
    batches = [LoadedBatch(*samples.__getitems__(part), part) for part in (list(range(128)), list(range(128, 150)))]
    found = torch.stack([own.sums for own in stacked_totals(stack, task, batches, StopCheck(SingleProcess()))])
    alone = torch.stack([evaluate(stack.replica(index), task, cpu).sums for index in range(n)])
    torch.testing.assert_close(found, alone, rtol=1e-6, atol=0)


def test_large_activations_keep_chunks_small():
    small, large = (chunk_length(Stack(nn.Conv1d(1, width, 1), 2), torch.zeros(128, 1, 99), 128) for width in (1, 64))
    assert small > large == 8
