"""Replicas that are compiled together get the results of plain replicas."""

from functools import partial

import pytest
import torch
from torch import nn

from hvd_gossip.sim import Simulator
from hvd_gossip.sim.compiled_passes import CompiledPasses
from hvd_gossip.sim.vmap_rules import VmapRules

pytestmark = pytest.mark.slow


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(2, 3, 2)
        self.norm = nn.BatchNorm2d(3)
        self.unused = nn.Parameter(torch.ones(1))
        self.frozen = nn.Parameter(torch.ones(3), requires_grad=False)
        self.scale = 1.0

    def forward(self, images):
        hidden = self.norm(self.conv(images)).tanh().mean(dim=(2, 3))
        with torch.no_grad():
            largest = hidden.abs().max()
        return self.scale * self.frozen * hidden / largest


def train(is_compiled):
    torch.manual_seed(0)
    model = Net().to(memory_format=torch.channels_last)
    optimizer = partial(torch.optim.SGD, lr=0.1, weight_decay=0.1)
    sim = Simulator(model, 4, optimizer, graph="ring", algorithm="dpsgd", chunk=2 if is_compiled else 1)
    if is_compiled:
        sim.stack.batching = partial(VmapRules, channels_last=True)
        sim.gradients.compiled = CompiledPasses(model, batch_size=5)
    for size, scale in (5, 1.0), (3, 1.0), (5, 1.0), (5, 2.0):
        model.scale = scale
        model.frozen.data *= 1.5
        sim.step((torch.randn(4, size, 2, 3, 3), torch.randint(3, (4, size))))
    assert not sim.gradients.obstacle
    return sim.stack.parameters | sim.stack.module_buffers


def test_full_batches_are_compiled_once_and_again_after_a_change_of_the_model(monkeypatch):
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return graph

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    torch.testing.assert_close(train(is_compiled=True), train(is_compiled=False))
    assert len(graphs) == 2


def test_replicas_stay_batched_if_the_compiler_fails(monkeypatch):
    monkeypatch.setattr(torch, "compile", lambda *_, **__: 1 / 0)
    with pytest.warns(UserWarning, match="without torch.compile") as caught:
        found = train(is_compiled=True)
    assert len(caught) == 1
    torch.testing.assert_close(found, train(is_compiled=False))
