"""What averaging must not change: the mean of the replicas, push-sum's mass, what CHOCO's error feedback keeps."""

from __future__ import annotations

import itertools

import networkx as nx
import pytest
import torch
from quadratics import RATE, Quadratics, run
from torch import Tensor

from hvd_gossip.algorithms import algorithm
from hvd_gossip.compression import compressor as find_compressor
from hvd_gossip.graphs import FunctionSchedule, exponential, from_networkx, ring, star

# Graphs whose rows and columns are uneven are meant here.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*doubly stochastic:UserWarning")]
N = 7
TASK = Quadratics(N)


class Points:
    """The replicas and the state of a method after each step."""

    def __init__(self) -> None:
        self.x: list[Tensor] = []
        self.states: list[object] = []

    def __call__(self, step: int, x: Tensor, state: object) -> None:
        self.x.append(x.clone())
        self.states.append(torch.utils._pytree.tree_map(lambda t: t.clone() if isinstance(t, Tensor) else t, state))


def recorded(entry: str, graph: object, steps: int = 30, rate: float = RATE) -> Points:
    points = Points()
    start = torch.randn(N, TASK.d, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    run(entry, graph, TASK, steps, rate=rate, start=start, watch=points)
    return points


MEAN_MOVES = [
    *("allreduce", "dpsgd:order=atc", "dpsgd:order=awc", "gradient_tracking", "gradient_tracking:order=atc"),
    *(
        "exact_diffusion",
        "decentlam",
        "dsgd_ac:power=0.5",
        "periodic_gossip:period=3",
        "gossip_pga:period=3",
        "local_sgd:period=3",
    ),
    *("adaptive_period:period=2,initial=4", "solo", "choco", "choco:compressor=sign,gamma=0.2"),
    *("choco:compressor=(random_k:fraction=0.3)", "periodic_global_average:period=4,base=(periodic_gossip:period=2)"),
    *("quasi_global:momentum=0", "dasgd:period=2,delay=0,xi=0.3", "delay_by_one"),
]


@pytest.mark.parametrize("entry", MEAN_MOVES)
def test_the_mean_moves_exactly_as_the_mean_gradient_says(entry: str) -> None:
    """`mean x(t+1) = mean x(t) - lr mean g(t)`, whatever replicas send each other."""
    graph = "complete" if entry == "allreduce" else "ring"
    x = recorded(entry, graph).x
    assert len(x) == 31
    for before, after in itertools.pairwise(x):
        expected = before.mean(0) - RATE * TASK.gradients(before).mean(0)
        assert (after.mean(0) - expected).abs().max() < 1e-13


NO_GRADIENT = [
    *MEAN_MOVES,
    "diloco:period=2",
    "noloco:period=3,delay=1,xi=0.5",
    "delayed",
    "delayed:average=global",
    "d2",
    "quasi_global",
    "dasgd:period=3,delay=1,xi=0.3",
]


@pytest.mark.sampled(4, shift=1)
@pytest.mark.parametrize("entry", [*NO_GRADIENT, "push_sum", "push_sum:stale=true", "push_diging"])
def test_without_a_rate_the_mean_stays(entry: str) -> None:
    graph = {"allreduce": "complete", "d2": "ring:weights=lazy"}.get(entry, "ring")
    x = recorded(entry, graph, rate=0.0).x
    for point in x[:: 1 if "stale" not in entry else len(x)]:
        assert (point.mean(0) - x[0].mean(0)).abs().max() < 1e-13


def changing() -> FunctionSchedule:
    """A directed ring, a star, an exponential graph and a directed path with a way back, in turn."""
    path = from_networkx(nx.DiGraph([(i, (i + 1) % N) for i in range(N)] + [(0, 3), (2, 0), (2, 5)]))
    graphs = [ring(N, directed=True), star(N), exponential(N), path]
    return FunctionSchedule("changing", N, lambda round, epoch: graphs[round % 4], 4)


DIRECTED = {
    "directed ring": lambda: "ring:directed=true",
    "star": lambda: "star",
    "binary tree": lambda: "binary_tree",
    "uneven": lambda: from_networkx(nx.DiGraph([(i, (i + 1) % N) for i in range(N)] + [(0, 3), (2, 0)])),
    "random": lambda: "erdos_renyi:p=0.5,seed=2",
    "changing": changing,
    "random ring": lambda: "random_ring",
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("graph", DIRECTED)
@pytest.mark.parametrize("entry", ["push_sum", "push_sum:stale=true", "push_diging"])
def test_push_sum_keeps_the_sum_of_numerators_and_of_weights(entry: str, graph: str) -> None:
    """`sum z + what is on its way` moves by the sum of the updates, `sum w + what is on its way` stays n."""
    points = recorded(entry, DIRECTED[graph]())
    masses = []
    for x, state in zip(points.x, points.states, strict=True):
        pushed = state.pushing if entry == "push_diging" else state
        numerators, weights = (x * pushed.weight).sum(0), pushed.weight.sum()
        if pushed.in_flight:
            numerators, weights = numerators + pushed.in_flight[0].sum(0), weights + pushed.in_flight[1].sum()
        assert float(weights) == pytest.approx(N, abs=1e-12)
        assert pushed.weight.min() > 0
        masses.append(numerators)
    for t, (before, after) in enumerate(itertools.pairwise(masses)):
        moved = points.states[t + 1].tracking.tracked[0] if entry == "push_diging" else TASK.gradients(points.x[t])
        assert (after - before + RATE * moved.sum(0)).abs().max() < 1e-12


@pytest.mark.sampled(2)
@pytest.mark.parametrize("graph", ["star", "uneven", "changing"])
def test_without_the_weights_the_mean_would_be_lost(graph: str) -> None:
    """The weights are not idle: on uneven graphs they differ from 1, and x = z/w still agrees on the even mean."""
    points = recorded("push_sum", DIRECTED[graph](), steps=300, rate=0.0)
    assert (points.states[-1].weight - 1).abs().max() > 0.05
    assert (points.x[-1] - points.x[0].mean(0)).abs().max() < 1e-12


@pytest.mark.sampled(2)
@pytest.mark.parametrize("graph", ["ring", "random_ring", "exponential"])
@pytest.mark.parametrize("entry", ["gradient_tracking", "gradient_tracking:order=atc", "push_diging"])
def test_the_mean_of_what_is_tracked_is_that_of_all_gradients(entry: str, graph: str) -> None:
    points = recorded(entry, graph)
    for x, state in zip(points.x, points.states[1:], strict=False):
        tracked = (state.tracking if entry == "push_diging" else state).tracked[0]
        assert (tracked.mean(0) - TASK.gradients(x).mean(0)).abs().max() < 1e-12


COMPRESSORS = ["top_k:fraction=0.4", "random_k:fraction=0.4", "sign", "fp16"]


@pytest.mark.parametrize("compressor", COMPRESSORS)
def test_chocos_error_feedback_keeps_what_was_not_sent(compressor: str) -> None:
    """v is the sum of all that was sent, s = W v, and `x - v` is what is left; what is left of a step is sent later."""
    gamma, chosen = 0.3, find_compressor(compressor)
    points = recorded(f"choco:compressor=({compressor}),gamma={gamma}", "ring", steps=60)
    w = torch.from_numpy(ring(N).matrix().toarray())
    steps = zip(points.x, points.x[1:], points.states, points.states[1:], strict=False)
    for step, (x, after, old, state) in enumerate(steps):
        v, s, updated = state.public[0], state.neighbor_average[0], x - RATE * TASK.gradients(x)
        assert (s - w @ v).abs().max() < 1e-12
        assert (after - updated - gamma * (w @ v - v)).abs().max() < 1e-12
        news, left = updated - old.public[0], updated - v
        sent = [chosen.decode(chosen.encode(row, step), torch.empty_like(row), step) for row in news]
        assert (old.public[0] + torch.stack(sent) - v).abs().max() < 1e-12
        assert (left.norm(dim=1) <= news.norm(dim=1) * (1 + 1e-12)).all(), "the compressor is a contraction"


@pytest.mark.exhaustive
@pytest.mark.parametrize("compressor", COMPRESSORS[:3])
def test_choco_without_a_rate_agrees_on_the_mean(compressor: str) -> None:
    """Error feedback sends everything in the end: replicas agree exactly, though each message leaves most out."""
    points = recorded(f"choco:compressor=({compressor}),gamma=0.2", "ring", steps=1500, rate=0.0)
    assert (points.x[-1] - points.x[0].mean(0)).abs().max() < 1e-9


def test_a_centralized_step_leaves_equal_replicas_equal() -> None:
    points = Points()
    run("allreduce", "complete", TASK, 20, watch=points)
    for x in points.x:
        assert (x - x[0]).abs().max() < 1e-14
    assert algorithm("allreduce").centralized
