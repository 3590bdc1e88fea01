"""Effective learning rate and noise of decentralized SGD: closed forms, allreduce, and that probing changes nothing."""

from __future__ import annotations

import copy
import math

import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.sim import Simulator, probe as simulated
from hvd_gossip.sim.gradients import cross_entropy

pytestmark = pytest.mark.prefers_four_ranks


class Quadratic(nn.Module):
    """`f_i(x) = (x - b_i)^T A_i (x - b_i)/2`, everything a function of the rank."""

    def __init__(self, rank: int, spread: float = 1.0) -> None:
        super().__init__()
        draw = torch.Generator().manual_seed(rank + 1)
        root = torch.randn(4, 4, generator=draw, dtype=torch.float64)
        self.a, self.b = root @ root.T, torch.randn(4, generator=draw, dtype=torch.float64)
        self.x = nn.Parameter(1 + spread * torch.randn(4, generator=draw, dtype=torch.float64))

    def forward(self) -> torch.Tensor:
        return (self.x - self.b) @ self.a @ (self.x - self.b) / 2


def closed_form(n: int, rate: float) -> tuple[float, float, float]:
    everyone = [Quadratic(rank) for rank in range(n)]
    points = torch.stack([one.x.detach() for one in everyone])
    mean = points.mean(0)
    decentralized = torch.stack([one.a @ (one.x.detach() - one.b) for one in everyone]).mean(0)
    central = torch.stack([one.a @ (mean - one.b) for one in everyone]).mean(0)
    effective = rate * float(decentralized @ central / (central @ central))
    noise = float((effective * central - rate * decentralized).square().sum())
    return float((points - mean).square().sum(1).mean().sqrt()), effective, noise


def test_a_probe_is_its_closed_form(here):
    model, rate = Quadratic(here.rank), 0.3
    found = hvd.probe(model, model, rate)
    assert found == pytest.approx(closed_form(here.size, rate), rel=1e-12, abs=1e-15)
    assert (found.noise > 1e-3) == (here.size > 1)


def test_equal_curvature_leaves_the_rate_as_it_is(here):
    """With one A for all, the mean gradient depends on the mean of the replicas only."""
    model = Quadratic(here.rank)
    model.a = torch.diag(torch.arange(1.0, 5.0)).double()
    found = hvd.probe(model, model, 0.3)
    assert found.effective_rate == pytest.approx(0.3, rel=1e-12)
    assert found.noise < 1e-24
    assert (found.consensus_distance > 0.1) == (here.size > 1)


def network(kind: str = "batchnorm") -> nn.Module:
    torch.manual_seed(0)
    middle = nn.BatchNorm1d(16) if kind == "batchnorm" else nn.Dropout(0.5)
    return nn.Sequential(nn.Linear(6, 16), middle, nn.ReLU(), nn.Linear(16, 3)).double()


def data(here, step: int) -> tuple[torch.Tensor, torch.Tensor]:
    draw = torch.Generator().manual_seed(1000 * here.rank + step)
    return torch.randn(8, 6, generator=draw, dtype=torch.float64), torch.randint(0, 3, (8,), generator=draw)


def train(here, algorithm: str, every: int, kind: str = "batchnorm", overlap: bool = False, steps: int = 12):
    """The model after some steps, and the probes taken."""
    model, found = network(kind), []
    options = {"overlap": model} if overlap else {}
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.25, momentum=0.5),
        algorithm=algorithm,
        graph="ring",
        allreduce_backend="mpi",
        **options,
    )
    for step in range(steps):
        inputs, labels = data(here, step)
        # The last rank has no batch in every fourth step.
        empty = step % 4 == 3 and 0 < here.rank == here.size - 1
        optimizer.zero_grad()

        def loss(inputs=inputs, labels=labels):
            return nn.functional.cross_entropy(model(inputs), labels)

        if every and step % every == 0:
            found.append(hvd.probe(model, None if empty else loss, 0.25))
        if not empty:
            loss().backward()
        optimizer.step()
    return {name: value.clone() for name, value in model.state_dict().items()}, found


@pytest.mark.parametrize("kind", ["batchnorm", "dropout"])
def test_under_allreduce_the_effective_rate_is_the_rate_exactly(here, kind):
    torch.manual_seed(here.rank)
    _, found = train(here, "allreduce", 1, kind)
    exact = here.size & (here.size - 1) == 0  # a mean of equal numbers is exact where n is a power of two
    for one in found:
        assert one.effective_rate == 0.25 if exact else math.isclose(one.effective_rate, 0.25, rel_tol=1e-12)
        assert one.noise == 0 if exact else one.noise < 1e-24
        assert one.consensus_distance < 1e-12


@pytest.mark.sampled(2)
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("algorithm", ["dpsgd:order=atc", "dpsgd:order=awc"])
@pytest.mark.parametrize("kind", ["batchnorm", "dropout"])
def test_probing_changes_no_bit_of_the_training(here, kind, algorithm, overlap):
    torch.manual_seed(here.rank)
    plain, none = train(here, algorithm, 0, kind, overlap)
    torch.manual_seed(here.rank)
    probed, found = train(here, algorithm, 3, kind, overlap)
    assert (len(none), len(found)) == (0, 4)
    for name, value in plain.items():
        assert torch.equal(value, probed[name]), name
    if here.size > 2:
        assert found[-1].noise > 0


def test_all_ranks_are_told_the_same(here):
    model = Quadratic(here.rank)
    assert len(set(here.comm.allgather(hvd.probe(model, model, 0.1)))) == 1


def test_without_a_gradient_there_is_no_effective_rate(here):
    model = Quadratic(here.rank)
    assert math.isnan(hvd.probe(model, None, 0.1).effective_rate)
    with pytest.raises(ValueError, match="lr must be a finite number, but got inf"):
        hvd.probe(model, None, math.inf)


@pytest.mark.parametrize("kind", ["batchnorm", "dropout"])
def test_the_simulator_probes_what_ranks_do(here, kind):
    """Replicas that differ, one without a batch; the simulator is afterwards what it was."""
    n = here.size
    model = network(kind)
    draw = torch.Generator().manual_seed(5)
    inputs = torch.randn(n, 9, 6, generator=draw, dtype=torch.float64)
    batches = list(zip(inputs, torch.randint(3, (n, 9), generator=draw), strict=True))
    given = [None if index and index == n - 1 else batch for index, batch in enumerate(batches)]
    sim = Simulator(model, n, lambda p: torch.optim.SGD(p, lr=0.1), algorithm="solo", uneven=True, seed=3)
    sim.step(batches)
    state = copy.deepcopy(sim.state_dict())
    found = simulated(sim, given, 0.1)
    for before, after in zip(tensors(state), tensors(sim.state_dict()), strict=True):
        assert torch.equal(before, after)
    own = sim.stack.replica(here.rank)
    mine = given[here.rank]
    with sim.gradients.streams.use(here.rank):
        expected = hvd.probe(own, None if mine is None else lambda: cross_entropy(own, *mine), 0.1)
    assert found == pytest.approx(expected, rel=1e-9, abs=1e-15)


def tensors(saved: object) -> list[torch.Tensor]:
    """All tensors in what a simulator saves."""
    if isinstance(saved, torch.Tensor):
        return [saved]
    parts = saved.values() if isinstance(saved, dict) else saved if isinstance(saved, list | tuple) else ()
    return [tensor for part in parts for tensor in tensors(part)]
