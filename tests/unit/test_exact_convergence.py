"""Methods on quadratics with different data: who reaches the optimum, who stays away by how much, and how fast.

What a method does is compared with its dense iteration matrix, written here from the equation in its source.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import networkx as nx
import pytest
import torch
from quadratics import RATE, Quadratics, run
from torch import Tensor

from hvd_gossip.algorithms import algorithm
from hvd_gossip.graphs import from_networkx, schedule

# A graph whose rows and columns are uneven is meant here.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*W is not doubly stochastic:UserWarning")]
N = 8
TASK = Quadratics(N)


def uneven(n: int = N):
    """A directed ring with shortcuts: strongly connected, neither rows nor columns alike."""
    return from_networkx(nx.DiGraph([(i, (i + 1) % n) for i in range(n)] + [(0, 2), (0, 4), (5, 1)]))


def given_graph(name: str):
    """The graph of a name; "uneven" is one of this file."""
    return uneven() if name == "uneven" else name


class Affine(NamedTuple):
    """`s <- matrix s + offset`; the first n d entries of s are those of the replicas, before `unscaled`."""

    matrix: Tensor
    offset: Tensor
    begin: Tensor
    scale: Tensor
    """What the first entries are divided by to give x: 1, or the weights of push-sum."""

    def spectrum(self) -> Tensor:
        """Moduli of the eigenvalues, falling; without the d ones of the sum that is kept, where a method keeps one."""
        values = torch.linalg.eigvals(self.matrix)
        return values[(values - 1).abs() > 1e-7].abs().sort(descending=True).values


def blocks(rows: list[list[Tensor]]) -> Tensor:
    return torch.cat([torch.cat(row, dim=1) for row in rows])


def dpsgd_atc(w: Tensor, h: Tensor, p: Tensor, eye: Tensor) -> tuple[Tensor, Tensor]:
    """x <- W (x - lr (H x - p))"""
    return w @ (eye - RATE * h), RATE * (w @ p)


def dpsgd_awc(w: Tensor, h: Tensor, p: Tensor, eye: Tensor) -> tuple[Tensor, Tensor]:
    """x <- W x - lr (H x - p)"""
    return w - RATE * h, RATE * p


def tracking_awc(w: Tensor, h: Tensor, p: Tensor, eye: Tensor) -> tuple[Tensor, Tensor]:
    """s = (x, y, q), q the last H x: y <- W y + H x - q, x <- W x - lr y, q <- H x"""
    o = torch.zeros_like(eye)
    return blocks([[w - RATE * h, -RATE * w, RATE * eye], [h, w, -eye], [h, o, o]]), torch.zeros(3 * len(p))


def tracking_atc(w: Tensor, h: Tensor, p: Tensor, eye: Tensor) -> tuple[Tensor, Tensor]:
    """As above with x <- W (x - lr y)"""
    o = torch.zeros_like(eye)
    return blocks([[w - RATE * w @ h, -RATE * w @ w, RATE * w], [h, w, -eye], [h, o, o]]), torch.zeros(3 * len(p))


def d_squared(w: Tensor, h: Tensor, p: Tensor, eye: Tensor) -> tuple[Tensor, Tensor]:
    """s = (x, v), v the last x - lr (H x - p): x <- W (2 x - lr (H x - p) - v)"""
    move = eye - RATE * h
    return blocks([[w @ (eye + move), -w], [move, torch.zeros_like(eye)]]), RATE * torch.cat([w @ p, p])


DENSE = {
    "dpsgd:order=atc": dpsgd_atc,
    "dpsgd:order=awc": dpsgd_awc,
    "gradient_tracking:order=awc": tracking_awc,
    "gradient_tracking:order=atc": tracking_atc,
    "d2": d_squared,
    "exact_diffusion": d_squared,
    "push_diging": tracking_atc,
}
BIASED = ("dpsgd:order=atc", "dpsgd:order=awc")
GRAPHS = ("ring:weights=lazy", "exponential", "torus", "uneven")
CASES = [
    *((entry, graph) for entry in (*BIASED, "gradient_tracking:order=atc") for graph in GRAPHS[:3]),
    *(("gradient_tracking:order=awc", graph) for graph in GRAPHS[:2]),
    *(("push_diging", graph) for graph in GRAPHS),
    *(("d2", "ring:weights=lazy"), ("d2", "torus:weights=lazy")),
    *(("exact_diffusion", "ring"), ("exact_diffusion", "torus")),
]
EXACT = [(entry, graph) for entry, graph in CASES if entry not in BIASED]


def dense(entry: str, graph: str) -> Affine:
    """A method as an affine map of all replicas at once, in the limit of push-sum's weights."""
    topology = algorithm(entry).prepare(schedule(given_graph(graph), N))(0)
    weights = torch.from_numpy(topology.matrix().toarray())
    values, vectors = torch.linalg.eig(weights)
    perron = vectors[:, (values - 1).abs().argmin()].real
    scale = (N * perron / perron.sum()).repeat_interleave(TASK.d) if entry == "push_diging" else torch.ones(24)
    w, eye, start = TASK.dense(weights), torch.eye(N * TASK.d).double(), torch.zeros(N * TASK.d).double()
    matrix, offset = DENSE[entry](w, TASK.hessian / scale.double(), TASK.pull, eye)
    # Before the first step y = q = 0 stands for y = g(0): the last H x is then the pull, that is, a gradient of 0.
    begin = {1: [start], 2: [start, start], 3: [start, start, TASK.pull]}[len(matrix) // len(start)]
    return Affine(matrix, offset.double(), torch.cat(begin), scale.double())


def errors(entry: str, graph: str, target: Tensor, steps: int) -> list[float]:
    """The distance of all replicas from where they shall arrive, after each step."""
    found: list[float] = []
    run(entry, given_graph(graph), TASK, steps, watch=lambda step, x, state: found.append(float((x - target).norm())))
    return found


def fixed_point(method: Affine) -> Tensor:
    """Where an affine map without an eigenvalue 1 rests, [n, d]."""
    rest = torch.linalg.solve(torch.eye(len(method.matrix)).double() - method.matrix, method.offset)
    return rest[: N * TASK.d].view(N, TASK.d)


@pytest.mark.parametrize(("entry", "graph"), [case for case in CASES if case[0] != "push_diging"])
def test_a_method_is_its_equation(entry: str, graph: str) -> None:
    method = dense(entry, graph)
    points: list[Tensor] = []
    run(entry, given_graph(graph), TASK, 40, watch=lambda step, x, state: points.append(x.flatten().clone()))
    s = method.begin
    for point in points:
        assert (s[: len(point)] - point).abs().max() < 1e-11
        s = method.matrix @ s + method.offset


def steps_for(method: Affine) -> int:
    """Steps until the error has fallen by 14 digits, by the spectral radius."""
    return math.ceil(math.log(1e-14) / math.log(float(method.spectrum()[0])))


@pytest.mark.sampled(5)
@pytest.mark.parametrize(("entry", "graph"), EXACT)
def test_exact_methods_reach_the_optimum(entry: str, graph: str) -> None:
    found = errors(entry, graph, TASK.optimum, steps_for(dense(entry, graph)))
    assert found[0] > 1
    assert found[-1] < 1e-10


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("entry", "graph"), [case for case in CASES if case[0] in BIASED])
def test_dpsgd_stays_where_a_linear_solve_says(entry: str, graph: str) -> None:
    method = dense(entry, graph)
    rest = fixed_point(method)
    found = errors(entry, graph, rest, steps_for(method))
    assert found[-1] < 1e-10
    assert (rest - TASK.optimum).norm() > 0.05, "the data differ, so it must stay away from the optimum"


@pytest.mark.parametrize("order", ["atc", "awc"])
def test_the_bias_of_dpsgd_falls_with_the_rate(order: str) -> None:
    """The fixed point's distance from the optimum is O(lr): a tenth of the rate leaves about a tenth of it."""
    biases = []
    for rate in (0.01, 0.001):
        w = TASK.dense(torch.from_numpy(schedule("ring", N)(0).matrix().toarray()))
        eye = torch.eye(len(w)).double()
        mixed = w if order == "atc" else eye
        rest = torch.linalg.solve(eye - w + rate * mixed @ TASK.hessian, rate * mixed @ TASK.pull)
        biases.append(float((rest.view(N, -1) - TASK.optimum).norm()))
    assert 8 < biases[0] / biases[1] < 12


@pytest.mark.sampled(5)
@pytest.mark.parametrize(("entry", "graph"), CASES)
def test_the_error_falls_at_the_spectral_radius_of_the_iteration(entry: str, graph: str) -> None:
    method = dense(entry, graph)
    radius = float(method.spectrum()[0])
    assert radius < 1
    target = fixed_point(method) if entry in BIASED else TASK.optimum
    found = errors(entry, graph, target, math.ceil(math.log(1e-11) / math.log(radius)))
    window = range(len(found) // 3, len(found))
    logs = torch.tensor([math.log(found[step]) for step in window], dtype=torch.float64)
    times = torch.arange(len(logs), dtype=torch.float64)
    slope = float(((times - times.mean()) * (logs - logs.mean())).sum() / ((times - times.mean()) ** 2).sum())
    assert slope == pytest.approx(math.log(radius), rel=0.03)


def test_gradient_tracking_that_mixes_first_diverges_where_its_iteration_matrix_says_so() -> None:
    """This torus has the eigenvalue -0.6: the same rate that suits atc is too large for awc."""
    radius = float(dense("gradient_tracking:order=awc", "torus").spectrum()[0])
    found = errors("gradient_tracking:order=awc", "torus", TASK.optimum, 900)
    assert radius > 1.01
    assert found[900] / found[600] == pytest.approx(radius**300, rel=0.1)


def test_push_diging_converges_on_a_graph_that_changes() -> None:
    found = errors("push_diging", "random_ring", TASK.optimum, 600)
    assert found[-1] < 1e-10


@pytest.mark.exhaustive
def test_gradient_tracking_converges_on_a_graph_that_changes() -> None:
    assert errors("gradient_tracking", "random_ring", TASK.optimum, 900)[-1] < 1e-10


@pytest.mark.exhaustive
def test_momentum_multiplies_the_bias_of_dpsgd_and_not_that_of_decentlam() -> None:
    """Both rest where `x = W (x - e g(x))`: e = lr/(1 - b) with momentum b in D-PSGD, e = lr in DecentLaM."""
    w = TASK.dense(torch.from_numpy(schedule("ring", N)(0).matrix().toarray()))
    eye, biases = torch.eye(len(w)).double(), {}
    for entry, effective in (("dpsgd", 0.02 / (1 - 0.9)), ("decentlam", 0.02)):
        rest = torch.linalg.solve(eye - w + effective * w @ TASK.hessian, effective * w @ TASK.pull).view(N, -1)
        assert (run(entry, "ring", TASK, 2500, rate=0.02, momentum=0.9) - rest).abs().max() < 1e-10
        biases[entry] = float((rest - TASK.optimum).norm())
    assert biases["decentlam"] < 0.3 * biases["dpsgd"]


def test_d2_refuses_the_even_ring_and_takes_its_lazy_form() -> None:
    """A ring of 4 has the eigenvalue -1/3; on one just below it the method diverges."""
    d2 = algorithm("d2")
    with pytest.raises(
        ValueError, match=r"algorithm 'd2' requires the smallest eigenvalue of W to be above -1/3, but it is -0\.3333"
    ):
        d2.prepare(schedule("ring", 4))
    assert d2.prepare(schedule("ring:weights=lazy", 4))(0).symmetric
    w = TASK.dense(torch.from_numpy(schedule("ring", N)(0).matrix().toarray()))
    # Without curvature an eigenvalue v of W makes roots of z^2 - 2 v z + v: modulus 1 at v = -1/3, above it below.
    eye, o = torch.eye(len(w)).double(), torch.zeros_like(w)
    for shift, stable in ((0.0, True), (0.05, False)):
        v = (1 + shift) * w - shift * eye
        spectrum = Affine(blocks([[2 * v, -v], [eye, o]]), w[0], w[0], w[0]).spectrum()
        assert (float(spectrum[0]) <= 1 + 1e-7) == stable
