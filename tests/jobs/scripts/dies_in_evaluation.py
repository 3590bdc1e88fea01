"""A task whose rank 1 dies when it reads its part of the test set. The metric is the mean index of the samples."""

import os
import signal

import torch
from torch import nn

from hvd_gossip.tasks import Metric, Recipe, Task

STEPS_PER_EPOCH = 12
LOSSES = []


class Numbers:
    def __init__(self, count):
        self.count = count

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        # Before training, the ranks read samples to compare their data.
        if index == 200 and len(LOSSES) >= STEPS_PER_EPOCH and os.environ["OMPI_COMM_WORLD_RANK"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        return torch.tensor([index / 100]), float(index)


def loss(outputs, _):
    LOSSES.append(len(outputs))
    return outputs.float().square().mean()


def task(folder):
    return Task(
        "numbers",
        Numbers(192),
        Numbers(512),
        {"line": lambda: nn.Linear(1, 1)},
        "made up",
        loss=loss,
        metric=Metric("index", lambda _, targets: targets),
        recipe=Recipe(epochs=3, batch_size=4, evaluate="averaged", precision="fp16", clip_norm=1.0),
    )
