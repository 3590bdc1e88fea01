"""D-PSGD around any base optimizer: over MPI what one process makes of all replicas, and alone the plain optimizer."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pytest
import torch
from torch import Tensor

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import LocalOptimizer, algorithm
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing.matrix import MatrixMixer

SHAPES = ((4, 3), (5,), (2, 2, 2))
STEPS = 15


class LAMB(torch.optim.Optimizer):
    """Adam's direction, scaled for each tensor by `|x|/|direction|`. Source: arXiv:1904.00962."""

    def __init__(self, params: Iterable[Tensor], lr: float) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Callable | None = None) -> None:
        for group in self.param_groups:
            for x in group["params"]:
                state = self.state[x]
                if not state:
                    state.update(m=torch.zeros_like(x), v=torch.zeros_like(x))
                state["m"].lerp_(x.grad, 0.1)
                state["v"].lerp_(x.grad**2, 0.01)
                direction = state["m"] / (state["v"].sqrt() + 1e-6) + 0.01 * x
                x.add_(direction, alpha=-group["lr"] * float(x.norm() / direction.norm()))


class Shampoo(torch.optim.Optimizer):
    """`x <- x - lr L^-1/4 G R^-1/4`, L and R the sums of G G^T and G^T G. Source: arXiv:1802.09568."""

    def __init__(self, params: Iterable[Tensor], lr: float) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Callable | None = None) -> None:
        for group in self.param_groups:
            for x in group["params"]:
                g, state = x.grad.reshape(len(x), -1), self.state[x]
                if not state:
                    state.update(left=0.1 * torch.eye(g.shape[0]).double(), right=0.1 * torch.eye(g.shape[1]).double())
                state["left"] += g @ g.T
                state["right"] += g.T @ g
                direction = self._root(state["left"]) @ g @ self._root(state["right"])
                x.sub_(direction.reshape(x.shape), alpha=group["lr"])

    @staticmethod
    def _root(matrix: Tensor) -> Tensor:
        values, vectors = torch.linalg.eigh(matrix)
        return vectors @ torch.diag(values**-0.25) @ vectors.T


OPTIMIZERS = {
    "momentum": lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9, weight_decay=0.01),
    "nesterov": lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9, nesterov=True),
    "adam": lambda p: torch.optim.Adam(p, lr=0.05),
    "adamw": lambda p: torch.optim.AdamW(p, lr=0.05, weight_decay=0.1),
    "lamb": lambda p: LAMB(p, lr=0.05),
    "shampoo": lambda p: Shampoo(p, lr=0.1),
    "lbfgs": lambda p: torch.optim.LBFGS(p, lr=0.5, max_iter=3, line_search_fn="strong_wolfe"),
}
NEEDS_CLOSURE = ("lbfgs",)


class Replica:
    """One replica: parameters, its own convex loss, an optimizer and a falling learning rate."""

    def __init__(self, number: int, kind: str, parameters: list[torch.nn.Parameter]) -> None:
        generator = torch.Generator().manual_seed(number)
        draw = [torch.randn(shape, generator=generator, dtype=torch.float64) for shape in SHAPES for _ in "ab"]
        self.scales, self.targets = [t.abs() + 0.5 for t in draw[::2]], draw[1::2]
        self.parameters, self.kind = parameters, kind
        self.optimizer = OPTIMIZERS[kind](parameters)
        self.rates = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, STEPS)

    def loss(self) -> Tensor:
        """Quadratic, with a quartic part so that curvature changes along the way."""
        pairs = zip(self.parameters, self.scales, self.targets, strict=True)
        return sum((((x - b) * a) ** 2).sum() + 0.1 * ((x - b) ** 4).sum() for x, a, b in pairs)

    def closure(self) -> Tensor:
        self.optimizer.zero_grad()
        with torch.enable_grad():
            loss = self.loss()
            loss.backward()
        return loss

    def step(self) -> None:
        """One step of the optimizer, with gradients or a closure."""
        if self.kind in NEEDS_CLOSURE:
            self.optimizer.step(self.closure)
        else:
            self.optimizer.step()


def begin() -> list[Tensor]:
    generator = torch.Generator().manual_seed(99)
    return [torch.randn(shape, generator=generator, dtype=torch.float64) for shape in SHAPES]


def over_mpi(here, kind: str, entry: str, graph: str) -> list[list[Tensor]]:
    """This rank's parameters after each step of the distributed optimizer."""
    replica, points = Replica(here.rank, kind, [torch.nn.Parameter(t) for t in begin()]), []
    replica.optimizer = hvd.DistributedOptimizer(replica.optimizer, algorithm=entry, graph=graph)
    for _ in range(STEPS):
        if kind not in NEEDS_CLOSURE:
            replica.closure()
        replica.step()
        replica.rates.step()
        points.append([x.detach().clone() for x in replica.parameters])
    return points


def in_one_process(n: int, kind: str, entry: str, graph: str) -> list[list[Tensor]]:
    """The parameters of all replicas, each with an optimizer of its own, as views of the rows of [n, d]."""
    buffers = [t.flatten().expand(n, -1).clone() for t in begin()]
    rows = [[torch.nn.Parameter(b[i].view(s)) for b, s in zip(buffers, SHAPES, strict=True)] for i in range(n)]
    replicas = [Replica(i, kind, row) for i, row in enumerate(rows)]
    method, rounds, points = algorithm(entry), schedule(graph, n), []
    mixer = MatrixMixer(method.prepare(rounds))

    def update() -> None:
        for replica in replicas:
            replica.step()

    for step in range(STEPS):
        for replica in replicas:
            if kind not in NEEDS_CLOSURE:
                replica.closure()
        mixer.set_round(method.round_of(step), 0)
        with torch.no_grad():
            method.step(buffers, LocalOptimizer(update, step), mixer, None)
        for replica in replicas:
            replica.rates.step()
        points.append([b.clone() for b in buffers])
    return points


CASES = [
    (kind, entry, graph)
    for kind in OPTIMIZERS
    for entry, graph in (("dpsgd", "ring"), ("dpsgd", "random_ring"), ("dpsgd:order=awc", "exponential"))
    if not (kind in NEEDS_CLOSURE and "awc" in entry)
]


@pytest.mark.sampled(11)
@pytest.mark.parametrize(("kind", "entry", "graph"), CASES)
def test_mpi_is_the_matrix_form_step_by_step(here, kind, entry, graph):
    mine, everyone = over_mpi(here, kind, entry, graph), in_one_process(here.size, kind, entry, graph)
    for step, (point, stacked) in enumerate(zip(mine, everyone, strict=True)):
        for own, rows in zip(point, stacked, strict=True):
            error = (own.flatten() - rows[here.rank]).abs().max()
            assert error <= 1e-12, f"step {step}: {error}"
    moved = [(first - last).abs().max() for first, last in zip(begin(), mine[-1], strict=True)]
    assert min(moved) > 0.01, "a step that does nothing would pass as well"


@pytest.mark.ranks(1, reason="needs a single rank")
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_one_replica_is_the_plain_optimizer_bit_for_bit(here, kind):
    plain = Replica(0, kind, [torch.nn.Parameter(t) for t in begin()])
    for point in over_mpi(here, kind, "dpsgd", "ring"):
        if kind not in NEEDS_CLOSURE:
            plain.closure()
        plain.step()
        plain.rates.step()
        assert all(torch.equal(x.detach(), own) for x, own in zip(plain.parameters, point, strict=True))


def test_a_closure_optimizer_is_refused_where_the_gradient_is_needed_first(here):
    replica = Replica(here.rank, "lbfgs", [torch.nn.Parameter(t) for t in begin()])
    with pytest.raises(ValueError, match="LBFGS evaluates its closure several times per step"):
        hvd.DistributedOptimizer(replica.optimizer, algorithm="gradient_tracking", graph="complete")
