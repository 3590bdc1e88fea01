"""Trains with each algorithm of release 0c97a42, and with classes of its own.

With that release, and in its spellings, this program wrote `states_0c97a42.pt.xz`: for the simulator and for each of
two ranks, the state after some steps and the parameters after as many more.
"""

import dataclasses
import io
import lzma
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

import hvd_gossip.torch as hvd
from hvd_gossip.algorithms import ALGORITHMS, Algorithm, Capabilities
from hvd_gossip.graphs import FunctionSchedule, Row, Topology
from hvd_gossip.mixing.base import mean_scalar
from hvd_gossip.sim import Simulator

FILE = Path(__file__).with_name("states_0c97a42.pt.xz")
STEPS = 3


class LazyRing(Topology):
    def __init__(self, n, kept):
        super().__init__(f"lazy ring {kept}", n)
        self.kept = kept

    def row(self, rank):
        others = np.array(sorted({(rank - 1) % self.n, (rank + 1) % self.n} - {rank}), dtype=np.int64)
        weights = np.full(len(others), (1 - self.kept) / max(1, len(others)))
        return Row(1 - weights.sum(), others, weights, others)

    @property
    def edge_key(self):
        return "lazy ring", self.n


class Memory(NamedTuple):
    before: list


class Own(Algorithm):
    capabilities = Capabilities(uses_gradient=True, mixes_parameters=True)

    def init(self, x):
        return Memory([torch.zeros_like(b) for b in x])

    def round_of(self, step):
        return super().round_of(step // 2)

    def transform_gradient(self, x, g, local, mixer, state):
        for now, before in zip(g, state.before, strict=True):
            now.add_(before, alpha=local.learning_rates()[0])
            before.copy_(now)
        return super().transform_gradient(x, g, local, mixer, state)

    def step(self, x, local, mixer, state):
        local.update()
        x[0].mul_(1 - 0.01 * mixer.self_weight() * mean_scalar(mixer, x[0].square().sum(dim=-1)))
        mixer.mix(local.state_tensors().buffers)
        (mixer.mix if local.step_index % 4 else mixer.allreduce_mean)(x)
        return state


class Wrapper(Algorithm):
    def __init__(self, of):
        self.of = of
        self.capabilities = Capabilities(uses_gradient=of.capabilities.uses_gradient)

    def init(self, x):
        return self.of.init(x)

    def transform_gradient(self, x, g, local, mixer, state):
        return self.of.transform_gradient(x, g, local, mixer, state)

    def step(self, x, local, mixer, state):
        return self.of.step(x, dataclasses.replace(local, step_index=local.step_index + 1), mixer, state)


PLAIN = "allreduce average_state choco d2 decentlam delayed dpsgd exact_diffusion gradient_tracking"
CASES = {
    **{name: ALGORITHMS[name] for name in [*PLAIN.split(), "push_diging", "push_sum", "quasi_global", "solo"]},
    "partial_mixing": ALGORITHMS["dsgd_ac"],
    "adaptive_period": lambda: ALGORITHMS["adaptive_period"](period=2, initial=2),
    "dasgd": lambda: ALGORITHMS["dasgd"](period=3, delay=1),
    "every": lambda: ALGORITHMS["periodic_gossip"](period=2, base="dsgd_ac"),
    "global_average_every": lambda: ALGORITHMS["periodic_global_average"](period=4),
    "gossip_pga": lambda: "gossip_pga:period=4",
    "local_sgd": lambda: ALGORITHMS["local_sgd"](period=4),
    "late push_sum": lambda: ALGORITHMS["push_sum"](stale=True),
    "own": Own,
    "own, wrapped": lambda: ALGORITHMS["average_state"](base=Own()),
    "own wrapper": lambda: Wrapper(ALGORITHMS["gradient_tracking"]()),
}


def parts(case, n):
    """Return a model, a function that makes its optimizer, and the options of a case."""
    model = torch.nn.Linear(3, 1, bias=False).double()
    torch.nn.init.ones_(model.weight)
    period = 1 if case in ("choco", "d2", "exact_diffusion") else 2
    graph = FunctionSchedule("lazy rings", n, lambda round, epoch: LazyRing(n, 0.6 + 0.2 * round), period)
    momentum = 0 if case == "quasi_global" else 0.5
    return model, lambda p: torch.optim.SGD(p, 0.1, momentum), {"graph": graph, "algorithm": CASES[case]()}


def batch(step, rank):
    inputs = (torch.arange(6.0, dtype=torch.float64) * (rank + 1) + step).sin().view(2, 3)
    return inputs, inputs[:, :1] * rank


def loss(model, inputs, targets):
    return (model(inputs) - targets).square().mean()


def simulate(case, state=None, n=3):
    """Take steps in the simulator, from the start or from a state; return the state and the parameters."""
    model, make, options = parts(case, n)
    sim = Simulator(model, n, make, loss, compression=hvd.Compression.none, **options)
    if state:
        sim.load_state_dict(state)
    for _ in range(STEPS):
        sim.optimizer.param_groups[0]["lr"] = 0.1 / (1 + sim.step_count)
        sim.step([batch(sim.step_count, rank) for rank in range(n)])
    return sim.state_dict(), sim.stack.parameters["weight"].clone()


def train(case, state=None):
    """Do the same on this rank."""
    model, make, options = parts(case, hvd.size())
    optimizer = hvd.DistributedOptimizer(make(model.parameters()), process_set=None, allreduce_backend="mpi", **options)
    if state:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    for _ in range(STEPS):
        optimizer.param_groups[0]["lr"] = 0.1 / (1 + optimizer.gossip.step_count)
        optimizer.zero_grad()
        loss(model, *batch(optimizer.gossip.step_count, hvd.rank())).backward()
        optimizer.step()
    weight = model.weight.detach().clone()
    return {"model": {"weight": weight}, "optimizer": optimizer.state_dict()}, weight


def stored():
    """Return what the release wrote."""
    return torch.load(io.BytesIO(lzma.decompress(FILE.read_bytes())))
