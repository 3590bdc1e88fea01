"""A task file with a model, and the same model with a frozen backbone."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from hvd_gossip.tasks import Recipe, Task


def network(is_trained):
    return nn.Sequential(nn.Linear(4, 4).requires_grad_(is_trained), nn.Tanh(), nn.Linear(4, 2))


def task(folder):
    x = torch.arange(256.0).view(64, 4).sin()
    data = TensorDataset(x, (x[:, 0] > 0).long())
    models = {"whole": lambda: network(True), "probe": lambda: network(False)}
    return Task("probe", data, data, models, "synthetic", recipe=Recipe(epochs=1, batch_size=8))
