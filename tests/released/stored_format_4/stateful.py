"""A task file whose model has a frozen layer, an assigned buffer and a Python attribute."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from hvd_gossip.tasks import Recipe, Task


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Linear(4, 4).requires_grad_(False)
        self.head = nn.Linear(4, 2)
        self.register_buffer("mean", torch.zeros(4))
        self.steps = 0

    def forward(self, x):
        if self.training:
            self.steps += 1
            self.mean = self.mean + (x.mean(0) - self.mean) / self.steps
        return self.head(self.backbone(x - self.mean))


def task(folder):
    x = torch.arange(256.0).view(64, 4).sin() + 3
    data = TensorDataset(x, (x[:, 0] > 3).long())
    return Task("stateful", data, data, {"net": Net}, "synthetic", recipe=Recipe(epochs=2, batch_size=8))
