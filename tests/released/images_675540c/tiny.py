"""The built-in task after which the data folder is named, with a tiny model."""

from dataclasses import replace
from pathlib import Path

from torch import nn

from hvd_gossip import tasks


def build():
    features = [nn.Conv2d(3, 4, 3, stride=8, bias=False), nn.BatchNorm2d(4), nn.Tanh(), nn.Conv2d(4, 4, 2)]
    return nn.Sequential(*features, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, 10))


def task(folder):
    return replace(tasks.load(Path(folder).name, folder), models={"tiny": build})
