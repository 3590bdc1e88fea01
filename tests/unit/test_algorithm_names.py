"""Algorithms by name: what a user may write, and what mistakes are told."""

from __future__ import annotations

import pytest
import torch

from hvd_gossip.algorithms import algorithm
from hvd_gossip.algorithms.gradient_tracking import GradientTracking
from hvd_gossip.sim import Simulator


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("dpsg", "did you mean 'dpsgd'"),
        ("dpsgd:order=actc", "did you mean 'atc'"),
        ("dpsgd:ordr=atc", "did you mean 'order'"),
        ("allreduce:x=1", "unknown option 'x' of algorithm 'allreduce'"),
        ("periodic_gossip:period=0", "'periodic_gossip': got period = 0, expected an integer of at least 1"),
        ("local_sgd:period=1.5", "got period = 1.5"),
        ("local_sgd:period=0", "^algorithm .local_sgd.: got period = 0, expected"),
        ("dpsgd:order=0", "unknown order 0: expected one of atc, awc"),
        ("average_state:base=push_sum", "cannot wrap 'push_sum', which does not average the model itself"),
        ("periodic_gossip:period=2,base=d2", "cannot wrap 'd2'"),
        ("periodic_gossip:period=2,base=(choco:gama=1)", "did you mean 'gamma'"),
        ("periodic_gossip:period=2,base=(choco", "matching parentheses"),
        ("choco:compressor=(random_k:fraction=0.1,unbiased=true)", "requires a compressor that is a contraction"),
        ("choco:gamma=0", "got gamma = 0"),
        ("choco:compressor=topk", "did you mean 'top_k'"),
        ("push_sum:stale=1", "expected true or false"),
        ("dasgd:period=2,delay=2", "delay must be less than period"),
        ("diloco:period=2,delay=2", "delay must be less than period"),
        ("noloco:outer_momentum=1", "got outer_momentum = 1, expected a number of at least 0 and below 1"),
        ("delayed:average=all", "expected one of global, neighbors"),
        ("quasi_global:momentum=2", "expected a number from 0 to 1"),
        ("", "expected NAME"),
    ],
)
def test_mistakes_are_told(name, message):
    with pytest.raises(ValueError, match=message):
        algorithm(name)


def test_an_algorithm_is_an_instance_and_returns_its_state():
    with pytest.raises(ValueError, match=r"must be an instance, but got the class GradientTracking"):
        algorithm(GradientTracking)

    class Forgetful(GradientTracking):
        def step(self, x, local, mixer, state):
            super().step(x, local, mixer, state)

    with pytest.raises(ValueError, match="returned None. Return its new state"):
        Simulator(torch.nn.Linear(2, 2), 4, lambda p: torch.optim.SGD(p, lr=0.1), graph="ring", algorithm=Forgetful())
