"""A program in the words of release 0c97a42, which trains with each of its algorithms and with classes of its own.

With that release on the path, `mpirun -n 2 python program_0c97a42.py` wrote `states_0c97a42.pt.xz`: for the simulator
and for each rank, the state after some steps and the parameters after as many more.
"""

import dataclasses
import io
import lzma
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

import hvd_gossip.torch as hvd
from hvd_gossip.algorithms import ALGORITHMS, Algorithm
from hvd_gossip.graphs import Row, Topology, Varying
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
    def edges(self):
        return "lazy ring", self.n


class Memory(NamedTuple):
    before: list


class Own(Algorithm):
    uses_gradient = averages_model = True

    def init(self, x):
        return Memory([torch.zeros_like(b) for b in x])

    def rounds(self, step):
        return super().rounds(step // 2)

    def gradient(self, x, g, local, mixer, state):
        for now, before in zip(g, state.before, strict=True):
            now.add_(before, alpha=local.rate()[0])
            before.copy_(now)
        return super().gradient(x, g, local, mixer, state)

    def step(self, x, local, mixer, state):
        local.update()
        x[0].mul_(1 - 0.01 * mixer.self_weight() * mixer.mean_of(x[0].square().sum(dim=-1)))
        mixer.forget()
        mixer.mix(local.moments().buffers)
        (mixer.mix if local.step % 4 else mixer.mean)(x)
        return state


class Wrapper(Algorithm):
    def __init__(self, of):
        self.of, self.uses_gradient = of, of.uses_gradient

    def init(self, x):
        return self.of.init(x)

    def gradient(self, x, g, local, mixer, state):
        return self.of.gradient(x, g, local, mixer, state)

    def step(self, x, local, mixer, state):
        return self.of.step(x, dataclasses.replace(local, step=local.step + 1), mixer, state)


PLAIN = "allreduce average_state choco d2 decentlam delayed dpsgd exact_diffusion gradient_tracking partial_mixing"
CASES = {
    **{name: ALGORITHMS[name] for name in [*PLAIN.split(), "push_diging", "push_sum", "quasi_global", "solo"]},
    "adaptive_period": lambda: ALGORITHMS["adaptive_period"](period=2, initial=2),
    "dasgd": lambda: ALGORITHMS["dasgd"](tau=3, d=1),
    "every": lambda: ALGORITHMS["every"](h=2, of="partial_mixing"),
    "global_average_every": lambda: ALGORITHMS["global_average_every"](h=4),
    "gossip_pga": lambda: "gossip_pga:h=4",
    "local_sgd": lambda: ALGORITHMS["local_sgd"](h=4),
    "late push_sum": lambda: ALGORITHMS["push_sum"](overlap=True),
    "own": Own,
    "own, wrapped": lambda: ALGORITHMS["average_state"](of=Own()),
    "own wrapper": lambda: Wrapper(ALGORITHMS["gradient_tracking"]()),
}


def parts(case, n):
    """Return a model, a function that makes its optimizer, and the options of a case."""
    model = torch.nn.Linear(3, 1, bias=False).double()
    torch.nn.init.ones_(model.weight)
    period = 1 if case in ("choco", "d2", "exact_diffusion") else 2
    graph = Varying("lazy rings", n, lambda round, epoch: LazyRing(n, 0.6 + 0.2 * round), period)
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
    sim = Simulator(model, n, make, loss, wire=hvd.Compression.none, **options)
    if state:
        sim.load_state_dict(saved=state)
    for _ in range(STEPS):
        sim.optimizer.param_groups[0]["lr"] = 0.1 / (1 + sim.round)
        sim.step([batch(sim.round, rank) for rank in range(n)])
    return sim.state_dict(), sim.stack.parameters["weight"].clone()


def train(case, state=None):
    """Do the same on this rank."""
    model, make, options = parts(case, hvd.size())
    optimizer = hvd.DistributedOptimizer(make(model.parameters()), process_set=None, allreduce="mpi", **options)
    if state:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    for _ in range(STEPS):
        optimizer.param_groups[0]["lr"] = 0.1 / (1 + optimizer.gossip.round)
        optimizer.zero_grad()
        loss(model, *batch(optimizer.gossip.round, hvd.rank())).backward()
        optimizer.step()
    weight = model.weight.detach().clone()
    return {"model": {"weight": weight}, "optimizer": optimizer.state_dict()}, weight


def stored():
    """Return what the release wrote."""
    return torch.load(io.BytesIO(lzma.decompress(FILE.read_bytes())))


def record(run):
    return {case: (run(case)[0], run(case, run(case)[0])[1]) for case in CASES}


if __name__ == "__main__":
    hvd.init()
    own, memory = record(train), io.BytesIO()
    torch.save({"simulator": record(simulate), "ranks": [hvd.broadcast_object(own, r) for r in range(2)]}, memory)
    if hvd.rank() == 0:
        FILE.write_bytes(lzma.compress(memory.getvalue()))
