"""A task file as people write it; tests put a module `helper` beside their copy of it."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from helper import COUNT
from torch import nn
from torch.utils.data import Dataset, random_split

from hvd_gossip.tasks import Recipe, Task


@dataclass
class Points(Dataset):
    x: np.ndarray
    transform: object

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.transform(self.x[index]), int(self.x[index, 0] > 0)


class Layers(nn.ModuleDict):
    def __init__(self):
        super().__init__({"all": nn.ModuleList([nn.Linear(2, 2)])})

    def forward(self, x):
        return self["all"][0](x)


def task(folder):
    train, test = random_split(Points(np.random.randn(COUNT, 2), (lambda x: x) if folder else np.copy), [0.2, 0.8])
    if folder == "damaged":
        test.indices[-1] = COUNT
    return Task("points", train, test, {"linear": Layers}, "made up", recipe=Recipe(1, 4))
