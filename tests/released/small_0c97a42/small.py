"""A task that all releases read, with dropout and augmentation, so that a run needs its random numbers back."""

import torch
from torch import nn

from hvd_gossip.tasks import Task


class Points:
    def __init__(self, count):
        self.inputs = torch.arange(3.0 * count).square().sin().reshape(count, 3)
        self.labels = (self.inputs.sum(dim=1) > 0).long()

    def __len__(self):
        return len(self.labels)

    def __getitems__(self, indices):
        return self.inputs[indices], self.labels[indices]


def build():
    return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Dropout(0.2), nn.Linear(8, 2))


def shake(inputs, generator):
    return inputs + 0.1 * torch.rand(inputs.shape, generator=generator)


def task(folder):
    train, models = Points(384), {"small": build, "same": build}
    return Task("small", train, Points(40), models, "made up", labels=train.labels, augment=shake)
