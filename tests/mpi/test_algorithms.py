"""Every algorithm, the same lines over MPI and in the simulator: the same trajectory."""

from __future__ import annotations

import io

import pytest
import torch
from graph_specs import GRAPH_SPECS

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import ALGORITHMS, LocalOptimizer, Solo, algorithm
from hvd_gossip.algorithms.optimizer_state import state_tensors
from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.graphs import complete, exponential, ring, schedule
from hvd_gossip.graphs.analysis.spectral import smallest_eigenvalue
from hvd_gossip.mixing.matrix import MatrixMixer

ENTRIES = [
    "allreduce",
    "solo",
    "dpsgd:order=atc",
    "dpsgd:order=awc",
    "delayed",
    "delayed:average=global",
    "gradient_tracking",
    "gradient_tracking:order=atc",
    "d2",
    "exact_diffusion",
    "push_diging",
    "push_sum",
    "push_sum:stale=true",
    "quasi_global",
    "quasi_global:nesterov=false,momentum=0.5,decay=0.8",
    "decentlam",
    "choco:compressor=none,gamma=1",
    "choco:compressor=(top_k:fraction=0.3),gamma=0.4",
    "choco:compressor=(random_k:fraction=0.5)",
    "choco:compressor=sign,gamma=0.2",
    "dsgd_ac:power=0.5",
    "periodic_gossip:period=3",
    "periodic_gossip:period=2,base=(choco:compressor=fp16,gamma=0.5)",
    "periodic_global_average:period=4,base=(periodic_gossip:period=2)",
    "gossip_pga:period=3,order=awc",
    "local_sgd:period=3",
    "adaptive_period:period=2,initial=6",
    "average_state",
    "average_state:base=(dpsgd:order=awc)",
    "average_state:base=(local_sgd:period=3)",
    "dasgd:period=3,delay=1,xi=0.3",
    "dasgd:period=2,delay=0,xi=0",
    "diloco:period=2",
    "diloco:period=3,delay=2,xi=0.5",
    "diloco:period=3,delay=1,compression=bf16",
    "noloco:period=2,outer_momentum=0.2",
    "noloco:period=3,outer_momentum=0.2,delay=2,xi=0.5",
]
SIZE, WHOLE, STEPS = 37, 40, 10
"""An odd number, and one without gaps in a flat buffer, which compressors see too."""
ROUNDED = {"choco:compressor=(top_k:fraction=0.3),gamma=0.4", "choco:compressor=sign,gamma=0.2"}
"""In float32 a last bit decides which number is sent, or its sign: only float64 keeps both sides together."""


def test_every_entry_of_the_table_is_tested():
    # The default needs more than a mixer, and has tests of its own.
    assert {entry.partition(":")[0] for entry in ENTRIES} | {"adaptive_groups"} == {
        name for name, build in ALGORITHMS.items() if not getattr(build, "asynchronous", False)
    }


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


class Quadratic:
    """`f_i(x) = |a_i * (x - b_i)|^2 / 2`, another one for each replica; rows of stacked tensors."""

    def __init__(self, n: int, dtype: torch.dtype, size: int = SIZE) -> None:
        generator = torch.Generator().manual_seed(5)
        self.a = torch.rand(n, size, generator=generator, dtype=torch.float64).add(0.5).to(dtype)
        self.b = torch.randn(n, size, generator=generator, dtype=torch.float64).to(dtype)

    def gradient(self, x: torch.Tensor, rows) -> torch.Tensor:
        return self.a[rows] ** 2 * (x - self.b[rows])


def trajectory(name, mixer, x, gradient, steps=STEPS):
    """Run an algorithm with torch's SGD with momentum, weight decay and a falling rate as the local update."""
    method, points = algorithm(name) if mixer.size > 1 else Solo(), []
    momentum = 0.0 if algorithm(name).capabilities.has_own_momentum else 0.9
    parameter = torch.nn.Parameter(x)
    optimizer = torch.optim.SGD([parameter], lr=0.1, momentum=momentum, weight_decay=0.01)
    decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    buffers = [parameter.data]
    state = method.init(buffers)
    for step in range(steps):
        local = LocalOptimizer(
            optimizer.step,
            step,
            lambda: [optimizer.param_groups[0]["lr"]],
            lambda: state_tensors(optimizer, [parameter]),
        )
        mixer.set_round(method.round_of(step), 0)
        parameter.grad = gradient(parameter.detach())
        state = method.transform_gradient(buffers, [parameter.grad], local, mixer, state)
        state = method.step(buffers, local, mixer, state)
        decay.step()
        points.append(parameter.detach().clone())
    return points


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
def test_mpi_equals_the_simulator_step_by_step(here, entry):
    centralized = algorithm(entry).centralized
    for graph in GRAPHS[:1] if centralized else GRAPHS:
        compare(here, entry, graph)
    if entry not in ROUNDED:
        compare(here, entry, GRAPHS[0], torch.float32, 2e-5)


@pytest.mark.parametrize("entry", ["dpsgd:order=atc", "dpsgd:order=awc"])
def test_mpi_equals_the_simulator_on_every_graph(here, entry):
    """One step more than the longest period of four replicas."""
    for graph in GRAPH_SPECS:
        compare(here, entry, graph, steps=5)


@pytest.mark.parametrize("entry", ENTRIES)
def test_a_whole_optimizer_equals_the_simulator_and_resumes(here, entry):
    """Through `DistributedOptimizer`, its flat buffers and its state, saved in the midst and loaded elsewhere."""
    for graph in ("ring:weights=lazy", "random_ring"):
        whole(here, entry, graph)


def whole(here, entry, graph):
    """The optimizer beside the simulator, saved before its sixth step and loaded into another one."""
    n, method = here.size, algorithm(entry)
    if not method.centralized and rounds_of(method, graph, n) is None:
        return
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


@pytest.mark.parametrize("entry", ENTRIES)
def test_one_replica_is_the_plain_optimizer_bit_for_bit(entry):
    task, momentum = Quadratic(1, torch.float32), 0.0 if algorithm(entry).capabilities.has_own_momentum else 0.9
    mixer = MatrixMixer(schedule("ring", 1))
    points = trajectory(entry, mixer, torch.ones(1, SIZE), lambda x: task.gradient(x, slice(None)))
    parameter = torch.nn.Parameter(torch.ones(1, SIZE))
    optimizer = torch.optim.SGD([parameter], lr=0.1, momentum=momentum, weight_decay=0.01)
    decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    for point in points:
        parameter.grad = task.gradient(parameter.detach(), slice(None))
        optimizer.step()
        decay.step()
        assert torch.equal(point, parameter.detach())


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
