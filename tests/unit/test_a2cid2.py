"""The momentum of A²CiD² against its differential equation and a dense simulation."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from scipy.linalg import expm

from hvd_gossip.asynchronous.momentum import Momentum, momentum_of, rates_of_pairs
from hvd_gossip.comm.asynchronous import memory
from hvd_gossip.comm.asynchronous.average import PairwiseAverage
from hvd_gossip.comm.asynchronous.memory import map_learners
from hvd_gossip.graphs import MatrixTopology, StaticSchedule, schedule

needs_compiler = pytest.mark.skipif(
    memory.library() is None, reason="two learners share memory only with compiled functions"
)


def flowed(momentum: Momentum, steps: float, x: np.ndarray, copy: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The solution of the differential equation after some time."""
    matrix = expm(steps * momentum.eta * np.array([[-1.0, 1.0], [1.0, -1.0]]))
    return matrix[0, 0] * x + matrix[0, 1] * copy, matrix[1, 0] * x + matrix[1, 1] * copy


@pytest.mark.parametrize("steps", [0.0, 0.3, 5.0])
def test_the_flow_solves_the_equation(steps: float) -> None:
    momentum, (x, copy) = Momentum(0.7, 1.5), np.random.default_rng(0).normal(size=(2, 9))
    part, z = momentum.flow(steps), copy - x
    own, other = x + part * z, x + part * z + (1 - 2 * part) * z
    np.testing.assert_allclose((own, other), flowed(momentum, steps, x, copy), atol=1e-13)


@needs_compiler
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16], ids=str)
def test_exchanges_are_those_of_a_dense_simulation(dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten exchanges on a ring, with updates between them: x and x~ of every learner."""
    n, size, random = 5, 20_000, np.random.default_rng(1)
    momentum = momentum_of(schedule("ring", n))
    learners = [map_learners(None, [(dtype, size)], has_momentum=True)[0] for _ in range(n)]
    x = torch.from_numpy(random.normal(size=(n, size))).to(dtype).double().numpy()
    copy = x.copy()
    for learner, values in zip(learners, x, strict=True):
        learner.buffers[0].pair[0].copy_(torch.from_numpy(values))
    average = PairwiseAverage(0.5, momentum)
    for event in range(10):
        i, j = event % n, (event + 1) % n
        steps = dict(zip((i, j), random.uniform(0, 2, 2), strict=True))
        for k in (i, j):
            monkeypatch.setattr(learners[k], "take_steps", lambda k=k: steps[k])  # noqa: B023
            x[k], copy[k] = flowed(momentum, steps[k], x[k], copy[k])
        average.average(learners[i], learners[j])
        move = x[j] - x[i]
        x[i], x[j] = x[i] + move / 2, x[j] - move / 2
        copy[i], copy[j] = copy[i] + momentum.alpha * move, copy[j] - momentum.alpha * move
        learners[i].newest(0, slice(0, len(learners[i].buffers[0].moved))).add_(0.125)
        x[i], copy[i] = x[i] + 0.125, copy[i] + 0.125
    tolerance = {torch.float64: 1e-12, torch.float32: 1e-5, torch.float16: 0.05}[dtype]
    for learner, values, others in zip(learners, x, copy, strict=True):
        own = learner.newest(0, slice(0, len(learner.buffers[0].moved))).double().numpy()
        np.testing.assert_allclose(own, values, atol=tolerance)
        np.testing.assert_allclose(own + learner.buffers[0].momentum.double().numpy(), others, atol=tolerance)


@pytest.mark.parametrize("n", [4, 9, 32])
def test_constants_of_a_complete_graph_have_a_closed_form(n: int) -> None:
    """lambda_2 = n/(n - 1) and resistance 2 (n - 1)/n: without bottleneck there is nothing to accelerate."""
    momentum = momentum_of(schedule("complete", n))
    assert momentum.alpha == pytest.approx(0.5)
    assert momentum.eta == pytest.approx(n / (n - 1) / 2)


def test_every_learner_meets_others_at_the_rate() -> None:
    for name in ("ring", "random_matching", "exponential", "star"):
        rates = rates_of_pairs(schedule(name, 8), rate=2.0)
        np.testing.assert_allclose(rates, rates.T)
        assert rates.sum() == pytest.approx(2.0 * 8)


def test_a_disconnected_graph_is_refused() -> None:
    pairs = MatrixTopology("pairs", np.kron(np.eye(2), np.full((2, 2), 0.5)))
    with pytest.raises(ValueError, match="does not connect all replicas"):
        momentum_of(StaticSchedule(pairs))
