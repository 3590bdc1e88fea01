"""A task file with an optimizer of its own, whose batches have different numbers of labels, and some none."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from hvd_gossip.tasks import Recipe, Task


def task(folder):
    x = torch.arange(384.0).view(32, 4, 3).sin()
    labels = (x[:, 0] > 0).long().masked_fill(x[:, 1] > -0.8, -100)
    data = TensorDataset(x, labels)
    return Task(
        "masked",
        data,
        data,
        {"tagger": lambda: nn.Conv1d(4, 2, 1)},
        "synthetic",
        optimizer=lambda model, lr: torch.optim.AdamW(model.parameters(), lr, weight_decay=0.1),
        recipe=Recipe(epochs=2, batch_size=2),
    )
