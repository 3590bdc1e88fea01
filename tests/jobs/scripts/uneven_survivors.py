"""Ranks with uneven numbers of batches join, in a job that continues when ranks die.

Arguments: a JSON list of options of the optimizer, and a JSON list of deaths in the last of them, each with the rank
that dies and the number of its steps before that, which include those after it has joined.
"""

import json
import os
import signal
import sys

import torch

import hvd_gossip.torch as hvd

hvd.init(on_failure="continue")
NUMBER = hvd.rank()
BATCHES = (3 + 4 * NUMBER, 3, 15 - 4 * NUMBER)
"""Of each epoch."""


def train(options: dict, last_step: int | None) -> dict:
    def die(*_) -> None:
        if optimizer.gossip.step_count == last_step:
            os.kill(os.getpid(), signal.SIGKILL)

    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1)
    overlap = model if options.pop("overlap", False) else None
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), overlap=overlap, **options)
    optimizer.register_step_pre_hook(die)
    last, active = [], []
    for batches in BATCHES:
        for batch in range(batches):
            optimizer.zero_grad()
            (model(torch.eye(3)) - NUMBER).square().mean().backward()
            optimizer.synchronize()
            with optimizer.skip_synchronize():
                optimizer.step()
            if batch % 4 == 1:
                active.append(int(hvd.allreduce(torch.ones(1), op=hvd.Sum)))
        last.append(hvd.join())
    replica = torch.nn.utils.parameters_to_vector(model.parameters()).tolist()
    with hvd.averaged(model):
        mean = model(torch.eye(3)).flatten().tolist()
    return {"steps": optimizer.gossip.step_count, "last": last, "replica": replica, "mean": mean, "active": active}


cases, deaths = map(json.loads, sys.argv[1:])
for index, options in enumerate(cases):
    result = train(options, dict(deaths).get(NUMBER) if index == len(cases) - 1 else None)
    print(json.dumps({"case": index, "rank": NUMBER, **result}) + "\n", end="", flush=True)
