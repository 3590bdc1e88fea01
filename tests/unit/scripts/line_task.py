"""A task file with samples and a metric of its own: points on a line."""

import torch
from torch import nn

from hvd_gossip.tasks import Metric, Recipe, Task


class Points:
    def __init__(self, count):
        self.x = torch.linspace(-1, 1, count)[:, None]

    def __len__(self):
        return len(self.x)

    def __getitems__(self, indices):
        x = self.x[indices]
        return x, 3 * x - 1


def task(folder):
    squares = Metric("error", lambda outputs, targets: (outputs - targets).square().mean(dim=1), higher_is_better=False)
    return Task(
        "line",
        Points(64),
        Points(33),
        {"linear": lambda: nn.Linear(1, 1)},
        "made up",
        loss=nn.functional.mse_loss,
        metric=squares,
        recipe=Recipe(epochs=20, batch_size=4, lr=0.1, weight_decay=0.0),
    )
