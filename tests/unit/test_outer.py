"""DiLoCo and NoLoCo beside their papers' rules, written with torch's optimizer and dense matrices."""

from contextlib import nullcontext

import pytest
import torch

from hvd_gossip.algorithms import LocalOptimizer, algorithm
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing.matrix import MatrixMixer

N, PERIOD, STEPS = 6, 3, 14
TARGETS = torch.randn(N, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def inner(x):
    x.lerp_(TARGETS, 0.1)


def trained(spec, graph, start=None, steps=STEPS, update=inner):
    method, x = algorithm(spec), torch.ones_like(TARGETS) if start is None else start.clone()
    mixer, state = MatrixMixer(schedule(graph, len(x))), method.init([x])
    for step in range(steps):
        mixer.set_round(method.round_of(step), 0)
        state = method.step([x], LocalOptimizer(lambda: update(x), step), mixer, state)
    return x


@pytest.mark.parametrize(("delay", "xi"), [(0, 0.0), (2, 0.5)])
def test_diloco_is_nesterovs_sgd_on_the_mean_change(delay, xi):
    x, theta = torch.ones_like(TARGETS), torch.ones(5, dtype=torch.float64)
    outer = torch.optim.SGD([theta], lr=0.7, momentum=0.9, nesterov=True)
    for step in range(1, STEPS + 1):
        inner(x)
        if step % PERIOD == 0:
            theta.grad = (theta - x).mean(dim=0)
        if step >= PERIOD and step % PERIOD == delay:
            outer.step()
            x = xi * x + (1 - xi) * theta
    torch.testing.assert_close(trained(f"diloco:period={PERIOD},delay={delay},xi={xi}", "ring"), x)


@pytest.mark.parametrize(("name", "dtype"), [("bf16", torch.bfloat16), ("fp16", torch.float16)])
def test_diloco_rounds_changes_and_their_mean(name, dtype):
    x, theta = torch.ones_like(TARGETS), torch.ones(5, dtype=torch.float64)
    outer = torch.optim.SGD([theta], lr=0.7, momentum=0.9, nesterov=True)
    for step in range(1, STEPS + 1):
        inner(x)
        if step % PERIOD == 0:
            theta.grad = (theta - x).to(dtype).float().mean(dim=0).to(dtype).double()
            outer.step()
            x[:] = theta
    torch.testing.assert_close(trained(f"diloco:period={PERIOD},compression={name}", "ring"), x)


@pytest.mark.parametrize("graph", ["random_matching", "ring", "one_peer_exponential"])
def test_noloco_is_the_rule_that_averages_changes_and_outer_models(graph):
    x, theta, delta = torch.ones_like(TARGETS), torch.ones_like(TARGETS), torch.zeros_like(TARGETS)
    for step in range(1, STEPS + 1):
        inner(x)
        if step % PERIOD == 0:
            w = torch.from_numpy(schedule(graph, N)(step // PERIOD - 1).matrix().toarray())
            delta = 0.5 * delta - 0.7 * w @ (theta - x) - 0.7 * (theta - w @ theta)
            x = (theta := theta + delta).clone()
    torch.testing.assert_close(trained(f"noloco:period={PERIOD}", graph), x)


@pytest.mark.parametrize(
    ("outer", "plain"),
    [
        ("diloco:period=3", "local_sgd:period=3"),
        ("diloco:period=3,delay=1,xi=0.25", "dasgd:period=3"),
        ("noloco:period=3", "periodic_gossip:period=3"),
    ],
)
def test_without_an_outer_step_they_are_the_plain_methods(outer, plain):
    expected = trained(plain, "random_ring")
    torch.testing.assert_close(trained(f"{outer},outer_lr=1,outer_momentum=0", "random_ring"), expected)


@pytest.mark.parametrize(
    ("graph", "momentum", "drifts"),
    [
        # For random pairs the limit is sqrt(1 - eta/2) = 0.806.
        ("random_matching", 0.78, False),
        ("random_matching", 0.83, True),
        ("ring", 0.9, False),
        ("exponential", 0.5, False),
        ("ring:directed=true", 0.9, True),
    ],
)
def test_a_momentum_that_drives_replicas_apart_is_refused_before_the_run(graph, momentum, drifts):
    spec, start = f"noloco:period=1,outer_momentum={momentum}", torch.eye(128, dtype=torch.float64)
    with pytest.raises(ValueError, match="drives replicas apart") if drifts else nullcontext():
        algorithm(spec).prepare(schedule(graph, 128))
    assert (trained(spec, graph, start, 300, lambda x: None).std(dim=0).norm() > 1) == drifts
