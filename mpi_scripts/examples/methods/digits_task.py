"""The task of `compare.yaml`: the built-in digits with a model so small that a run takes seconds."""

from dataclasses import replace

from torch import nn

from hvd_gossip import tasks


def perceptron() -> nn.Module:
    """Return a model with 8,970 parameters."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def task(folder: str | None) -> tasks.Task:
    """Return the task."""
    return replace(tasks.load("digits"), models={"perceptron": perceptron})
