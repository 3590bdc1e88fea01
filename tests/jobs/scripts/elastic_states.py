"""States and handlers of a script's own, each of which has to survive a restart that the script itself asks for."""

import copy
import os
import random
from pathlib import Path

import numpy as np
import torch

import hvd_gossip.torch as hvd
from hvd_gossip.torch.elastic import HostsUpdatedInterrupt
from hvd_gossip.torch.elastic.state import StateHandler, get_handler_registry, set_handler_registry


class Counter:
    def __init__(self):
        self.count = 0


class CounterHandler(StateHandler):
    def save(self):
        self._saved = copy.deepcopy(self.value)

    def restore(self):
        self.value.count = self._saved.count

    def sync(self):
        self.value.count = hvd.broadcast_object(self.value.count)


class OwnState(hvd.elastic.State):
    def __init__(self, counter, model):
        super().__init__(hvd.broadcast_object, hvd.rank)
        self.counter = counter
        self.model = model
        self._saved = {}

    def save(self):
        self._saved.update(count=self.counter.count, weights=copy.deepcopy(self.model.state_dict()))

    def restore(self):
        self.counter.count = self._saved["count"]
        self.model.load_state_dict(self._saved["weights"])

    def sync(self):
        self.counter.count = hvd.broadcast_object(self.counter.count)
        hvd.broadcast_parameters(self.model.state_dict())


def draw():
    return random.random(), np.random.rand(), torch.rand(1).item()  # noqa: NPY002


def seed():
    random.seed(0)
    np.random.seed(0)  # noqa: NPY002
    torch.manual_seed(0)


@hvd.elastic.run
def count(state, counter, name):
    while counter.count < 4:
        counter.count += 1
        model.bias.data += 1
        if name == "handler":
            state.drawn.append(draw())
        if hvd.rank() == 0:
            print(name, counter.count, "in attempt", os.environ["HVD_GOSSIP_ELASTIC_ATTEMPT"], flush=True)
            print(name, counter.count, file=log)
        if counter.count == 2:
            Path("slots").write_text("localhost:3" if name == "state" else "localhost:2")
            raise HostsUpdatedInterrupt(skip_sync=False)
        state.commit()


hvd.init()
log = Path("log").open("a")
assert len(set(hvd.allgather_object(draw()))) == hvd.size(), "forks draw the same numbers"
model = torch.nn.Linear(1, 1)
torch.nn.init.zeros_(model.bias)
first, second = Counter(), Counter()
count(OwnState(first, model), first, "state")
seed()
set_handler_registry([(Counter, CounterHandler), *get_handler_registry()])
state = hvd.elastic.TorchState(model, counter=second, drawn=[])
count(state, second, "handler")
seed()
assert (first.count, second.count, model.bias.item()) == (4, 4, 8)
assert state.drawn == [draw() for _ in range(4)]
