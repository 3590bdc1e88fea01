"""A task file of two classes; tests write other parts between its only braces."""

# ruff: noqa: C408, C418, F401

import numpy as np
import torch
from torch import nn
from torch.utils.data import ChainDataset, DataLoader, StackDataset, Subset, TensorDataset, random_split

from hvd_gossip.tasks import Metric, Recipe, Task

x, y = torch.randn(20, 2), torch.arange(20) % 2
data = TensorDataset(x, y)
spoiled = TensorDataset(x.index_fill(0, torch.tensor(13), torch.nan), y)


class Branching(nn.Linear):
    def forward(self, x):
        outputs = super().forward(nn.functional.dropout(x, 0.1, self.training))
        return outputs if outputs.sum() < 1e9 else outputs / 2


def task(folder):
    usual = dict(train=data, test=data, models=dict(a=lambda: nn.Linear(2, 2)), recipe=Recipe(1, 4))
    return Task("classes", source="made up", **usual | dict({}))
