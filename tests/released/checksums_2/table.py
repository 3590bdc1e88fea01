"""A task file whose samples have floats, integers and text."""

import torch

from hvd_gossip.tasks import Recipe, Task


def task(folder):
    x = torch.arange(160.0).view(40, 4).sin()
    rows = [{"input": row, "labels": int(row[0] > 0), "name": f"row {index:>3}"} for index, row in enumerate(x)]
    models = {"linear": lambda: torch.nn.Linear(4, 2)}
    return Task("table", rows[:30], rows[30:], models, "synthetic", recipe=Recipe(epochs=2, batch_size=8))
