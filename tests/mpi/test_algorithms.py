"""Every algorithm, the same lines over MPI and in the simulator: the same trajectory."""

from __future__ import annotations

import io

import pytest
import torch
from algorithm_entries import ENTRIES, SIZE, STEPS, WHOLE, Quadratic, trajectory
from graph_specs import GRAPH_SPECS

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import LocalOptimizer, algorithm
from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.graphs import complete, exponential, ring, schedule
from hvd_gossip.graphs.analysis.spectral import smallest_eigenvalue
from hvd_gossip.mixing.matrix import MatrixMixer

pytestmark = pytest.mark.some_on_four_ranks

ROUNDED = {"choco:compressor=(top_k:fraction=0.3),gamma=0.4", "choco:compressor=sign,gamma=0.2"}
"""In float32 a last bit decides which number is sent, or its sign: only float64 keeps both sides together."""


class Changing:
    """Ring, exponential and complete in turn."""

    name, period = "changing", 3

    def __init__(self, n: int) -> None:
        self.n, self.graphs = n, [ring(n), exponential(n), complete(n)]

    def __call__(self, round: int, epoch: int = 0):
        return self.graphs[round % 3]


GRAPHS = ("ring:weights=lazy", "ring", "ring:directed=true", "star:weights=metropolis", "random_ring", Changing)
"""For d2, with a negative eigenvalue, one-sided, of uneven degrees, random, periodic."""


def rounds_of(method, graph, n):
    """The schedule that the method mixes with, or None where it has said why not."""
    if isinstance(graph, str) and not GRAPH_SPECS.get(graph, lambda n: True)(n):
        with pytest.raises(ValueError, match="graph"):
            schedule(graph, n)
        return None
    rounds = schedule(graph if isinstance(graph, str) else graph(n), n)
    changing = rounds.period != 1 and method.requirements.static
    uneven = method.requirements.symmetric and not all(rounds(t).symmetric for t in range(3))
    if n > 1 and (changing or uneven):
        what = "the same graph in every round" if changing else "a symmetric W"
        with pytest.raises(ValueError, match=f"algorithm '.*' needs {what}, but (that of )?'"):
            method.prepare(rounds)
        return None
    if n > 1 and method.name == "d2" and smallest_eigenvalue(rounds(0)) < -0.33:
        with pytest.raises(ValueError, match="above -1/3, but it is -.* weights=lazy"):
            method.prepare(rounds)
        return None
    return method.prepare(rounds)


def compare(here, entry, graph, dtype=torch.float64, tolerance=1e-12, steps=STEPS):
    """The trajectory over MPI beside this replica's in the simulator."""
    n, task, method = here.size, Quadratic(here.size, dtype), algorithm(entry)
    rounds = rounds_of(method, graph, n)
    if rounds is None:
        return
    if method.centralized:
        ours, theirs = AllreduceMixer(here, "mpi"), MatrixMixer(schedule("complete", n))
    else:
        ours, theirs = NeighborMixer(here, rounds), MatrixMixer(rounds)
    start = torch.ones(n, SIZE, dtype=dtype)
    mine = trajectory(entry, ours, start[here.rank].clone(), lambda x: task.gradient(x, here.rank), steps)
    everyone = trajectory(entry, theirs, start.clone(), lambda x: task.gradient(x, slice(None)), steps)
    close(mine, everyone, here.rank, tolerance, graph)


def close(mine, everyone, rank, tolerance, graph):
    """Refuse a step in which this replica is not where the simulator has it."""
    for step, (point, stacked) in enumerate(zip(mine, everyone, strict=True)):
        error = (point - stacked[rank]).abs().max()
        assert error <= tolerance, f"{graph}, step {step}: {error}"


@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.prefers_four_ranks
def test_mpi_equals_the_simulator_step_by_step(here, entry):
    centralized = algorithm(entry).centralized
    for graph in GRAPHS[:1] if centralized else GRAPHS:
        compare(here, entry, graph)
    if entry not in ROUNDED:
        compare(here, entry, GRAPHS[0], torch.float32, 2e-5)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("entry", ["dpsgd:order=atc", "dpsgd:order=awc"])
def test_mpi_equals_the_simulator_on_every_graph(here, entry):
    """One step more than the longest period of four replicas."""
    for graph in GRAPH_SPECS:
        compare(here, entry, graph, steps=5)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("graph", ["ring:weights=lazy", "random_ring"])
@pytest.mark.parametrize("entry", ENTRIES)
def test_a_whole_optimizer_equals_the_simulator_and_resumes(here, entry, graph):
    """Through `DistributedOptimizer`, its flat buffers and its state, saved in the midst and loaded elsewhere."""
    n, method = here.size, algorithm(entry)
    if not method.centralized and rounds_of(method, graph, n) is None:
        pytest.skip("the algorithm refuses this graph")
    task = Quadratic(n, torch.float64, WHOLE)

    def make():
        x = torch.nn.Parameter(torch.ones(WHOLE, dtype=torch.float64))
        momentum = 0.0 if method.capabilities.has_own_momentum else 0.9
        plain = torch.optim.SGD([x], lr=0.1, momentum=momentum, weight_decay=0.01)
        rate = torch.optim.lr_scheduler.ExponentialLR(plain, 0.97)
        return (
            x,
            hvd.DistributedOptimizer(plain, [("x", x)], algorithm=entry, graph=graph, allreduce_backend="mpi"),
            rate,
        )

    x, optimizer, rate = make()
    points = []
    for step in range(STEPS):
        if step == 5:
            saved = io.BytesIO()
            torch.save((x.detach(), optimizer.state_dict(), rate.state_dict()), saved)
            value, state, scheduler = torch.load(io.BytesIO(saved.getvalue()), weights_only=True)
            x, optimizer, rate = make()
            x.data.copy_(value)
            optimizer.load_state_dict(state)
            rate.load_state_dict(scheduler)
        x.grad = task.gradient(x.detach(), here.rank)
        optimizer.step()
        rate.step()
        points.append(x.detach().clone())
    rounds = schedule("complete", n) if method.centralized else method.prepare(schedule(graph, n))
    start = torch.ones(n, WHOLE, dtype=torch.float64)
    everyone = trajectory(entry, MatrixMixer(rounds), start, lambda x: task.gradient(x, slice(None)))
    close(points, everyone, here.rank, 1e-12, graph)


def test_gossip_on_equal_quadratics_contracts_as_the_graph_says(here):
    """Replicas that differ at the start and have one and the same task agree at the rate of W."""
    n = here.size
    mixer = NeighborMixer(here, schedule("complete", n))
    task = Quadratic(1, torch.float64)
    start = torch.full((SIZE,), float(here.rank), dtype=torch.float64)
    last = trajectory("dpsgd", mixer, start, lambda x: task.gradient(x, 0), steps=1)[-1]
    everyone = here.comm.allgather(last.numpy())
    assert max(abs(value - everyone[0]).max() for value in everyone) < 1e-14
    mixer.free()


def test_the_mean_of_all_replicas_steps_with_the_mean_gradient(here):
    """W is doubly stochastic: gossip moves the mean as plain SGD with the mean of the local gradients does."""
    n, task = here.size, Quadratic(here.size, torch.float64)
    mixer = NeighborMixer(here, schedule("exponential", n))
    x = torch.nn.Parameter(torch.full((SIZE,), float(here.rank), dtype=torch.float64))
    optimizer, method = torch.optim.SGD([x], lr=0.1), algorithm("dpsgd")
    for round in range(10):
        before = here.comm.allreduce(x.detach().numpy().copy()) / n
        x.grad = task.gradient(x.detach(), here.rank)
        expected = before - 0.1 * here.comm.allreduce(x.grad.numpy().copy()) / n
        mixer.set_round(round, 0)
        method.step([x.data], LocalOptimizer(optimizer.step), mixer, None)
        after = here.comm.allreduce(x.detach().numpy().copy()) / n
        assert abs(after - expected).max() < 1e-14 * max(1, n)
    mixer.free()
