"""All ranks build an optimizer with a mistake in the given option, `graph` or `algorithm`."""

import sys

import torch

import hvd_gossip.torch as hvd
from hvd_gossip.algorithms import Algorithm


class Own(Algorithm):
    name = "own"

    def prepare(self, schedule):
        raise ValueError("my algorithm needs another graph")

    def step(self, x, local, mixer, state):
        return state


hvd.init()
model = torch.nn.Linear(4, 2)
options = {"graph": "rign"} if sys.argv[1] == "graph" else {"algorithm": Own()}
hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), **options)
