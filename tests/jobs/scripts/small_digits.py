"""The digits with a much smaller model, which has BatchNorm too."""

from dataclasses import replace

from torch import nn

from hvd_gossip.tasks.digits import digits


def build():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 32, bias=False), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))


def task(folder):
    return replace(digits(), models={"small": build})
