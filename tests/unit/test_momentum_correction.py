"""D-PSGD with `correct_momentum`: its equation, its stability on every graph, and what it refuses."""

import copy
from functools import partial

import pytest
import torch
from graph_specs import GRAPH_SPECS
from small_regression import OPTIMIZERS, batch, build_model, flat, gradients, loss

from hvd_gossip.algorithms import LocalOptimizer, algorithm, momentum_correction
from hvd_gossip.algorithms.compatibility import Options, check_options
from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.algorithms.feedback.trained import Block
from hvd_gossip.algorithms.momentum_correction import MomentumCorrection, share_on
from hvd_gossip.graphs import FunctionSchedule, ring, schedule, torus
from hvd_gossip.graphs.analysis.spectral import smallest_eigenvalue
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.sim import Simulator

CORRECTED = "dpsgd:correct_momentum=true"
N = 8
CURVATURES = torch.tensor([0, 0.001, 0.01, 0.1, 0.3, 1, 2], dtype=torch.float64)
"""Multiplied by the learning rate. Allreduce is stable up to 3.8 with a momentum of 0.9."""


def simulator(optimizer="sgd", spec=CORRECTED, graph="ring", **options):
    return Simulator(
        build_model(), N, OPTIMIZERS.get(optimizer, optimizer), loss, graph=graph, algorithm=spec, **options
    )


def train(sim, steps):
    for step in steps:
        sim.step(batch(step, N))
    return torch.stack([flat(sim.stack.replica(rank)) for rank in range(N)])


@pytest.mark.parametrize(("spec", "period"), [(CORRECTED, 1), (f"periodic_gossip:period=3,base=({CORRECTED})", 3)])
def test_the_steps_follow_the_equation_and_send_nothing_more(spec, period):
    weights = torch.from_numpy(ring(N).matrix().toarray())
    x = flat(build_model()).repeat(N, 1)
    m = torch.zeros_like(x)
    for step in range(12):
        m = 0.9 * m + gradients(x, step)
        before = x - 0.05 * m
        x = weights @ before if (step + 1) % period == 0 else before
        if step >= period:
            m += 0.8 / period * (before - x) / 0.05
    sim = simulator(spec=spec)
    torch.testing.assert_close(train(sim, range(12)), x, rtol=0, atol=1e-12)
    plain = simulator(spec=spec.replace("true", "false"))
    train(plain, range(12))
    assert (sim.traffic.bytes, sim.traffic.messages) == (plain.traffic.bytes, plain.traffic.messages)


@pytest.mark.parametrize(("optimizer", "entry"), [("sgd", "momentum_buffer"), ("adamw", "exp_avg")])
def test_the_complete_graph_leaves_all_replicas_the_same_momentum(optimizer, entry, monkeypatch):
    # Late squares would give each replica another denominator in the step.
    monkeypatch.setattr(optimizer_kinds, "may_delay_second_moments", lambda optimizer: False)
    sim = simulator(optimizer, f"{CORRECTED},gain=true", "complete")
    train(sim, range(5))
    for state in sim.optimizer.state.values():
        torch.testing.assert_close(state[entry], state[entry].mean(0).expand_as(state[entry]), rtol=0, atol=1e-6)


@pytest.mark.parametrize("graph", ["ring", "torus", "symmetric_exponential:base=4", "random_regular:d=4"])
def test_the_share_follows_from_the_smallest_eigenvalue_of_a_symmetric_graph(graph):
    """Without gradients, the mode of an eigenvalue e is stable below `(1 + e) (1 + b) / (b (1 - e))`."""
    topology = schedule(graph, 96)(0)
    smallest = smallest_eigenvalue(topology)
    limit = (1 + smallest) * 1.99 / (0.99 * (1 - smallest))
    assert share_on([topology]) == pytest.approx(0.8 * limit, abs=0.8 * 0.05)


def test_the_share_follows_a_graph_that_changes_with_the_epoch_or_the_round():
    graphs = [ring(36), torus(36)]
    changing = FunctionSchedule("changing", 36, lambda round, epoch: graphs[round >= 400 or epoch == 1])
    correction = MomentumCorrection()
    shares = []
    for round, epoch in [(0, 0), (5, 1), (399, 2), (400, 2)]:
        correction.set_round(changing, round, epoch)
        shares.append(correction.share)
    assert shares == pytest.approx([0.8, 0.4, 0.8, 0.4])


def remaining_disagreement(spec, graph, n, steps=400):
    """Return the part of a random disagreement that is left, for momenta of 0.9 and 0.99 and for each curvature."""
    method = algorithm(spec)
    rounds = schedule(graph, n)
    mixer = MatrixMixer(rounds)
    start = torch.randn(n, len(CURVATURES), dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    parameters = [torch.nn.Parameter(start.clone()) for _ in range(2)]
    groups = [{"params": [x], "momentum": momentum} for x, momentum in zip(parameters, (0.9, 0.99), strict=True)]
    optimizer = torch.optim.SGD(groups, lr=1.0)
    buffers = [x.data for x in parameters]
    correction = MomentumCorrection()
    state = method.init(buffers)
    for step in range(steps):
        for x in parameters:
            x.grad = CURVATURES * x.detach()
        place = (method.round_of(step), step // 60)
        mixer.set_round(*place)
        correction.set_round(rounds, *place)
        local = LocalOptimizer(optimizer.step, step, blocks=lambda: [Block(optimizer, n)], correction=correction)
        with torch.no_grad():
            state = method.step(buffers, local, mixer, state)
    return torch.stack([x.std(dim=0) / start.std(dim=0) for x in buffers])


def check_stability(spec, graph, n):
    """Plain D-PSGD with momentum also diverges on many graphs if the curvature is high, so that is no failure."""
    is_stable = remaining_disagreement(spec, graph, n) < 1
    assert is_stable[:, 0].all()
    if not is_stable[0].all():
        was_stable = remaining_disagreement(spec.replace("true", "false"), graph, n) < 1
        assert is_stable[0, was_stable[0]].all()


def stability_cases():
    for graph, fits in GRAPH_SPECS.items():
        assert fits(16), graph
        yield graph, 16
        # MATCHA's solver refuses a dense graph of many replicas.
        for n in filter(fits, (4,) if graph.startswith("matcha:") else (4, 64)):
            yield pytest.param(graph, n, marks=pytest.mark.exhaustive)


@pytest.mark.sampled(20)
@pytest.mark.parametrize(("graph", "n"), [*stability_cases(), ("ada:k0=14,over=5", 64), ("ring:weights=fastest", 16)])
def test_replicas_come_together_on_every_graph(graph, n):
    check_stability(CORRECTED, graph, n)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("wrapper", ["periodic_gossip", "periodic_global_average"])
@pytest.mark.parametrize("graph", ["ring", "exponential", "one_peer_exponential", "random_ring"])
def test_replicas_come_together_with_a_period(wrapper, graph):
    check_stability(f"{wrapper}:period=4,base=({CORRECTED})", graph, 16)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("graph", ["torus", "ring:directed=true", "one_peer_exponential"])
def test_the_share_of_the_ring_would_diverge_on_other_graphs(graph, monkeypatch):
    monkeypatch.setattr(momentum_correction, "share_on", lambda rounds: 0.8)
    assert remaining_disagreement(CORRECTED, graph, 16)[0, 0] > 100


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("optimizer", "gain"), [("sgd", "false"), ("adamw", "false"), ("adamw", "true")])
def test_a_run_resumes_exactly_after_its_learning_rate_has_fallen(optimizer, gain):
    build = partial(simulator, optimizer, f"{CORRECTED},gain={gain}", "random_ring")
    first = build()
    train(first, range(4))
    first.optimizer.param_groups[0]["lr"] /= 100
    saved = copy.deepcopy(first.state_dict())
    expected = train(first, range(4, 9))
    for sim in (build(), first):
        sim.load_state_dict(copy.deepcopy(saved))
        assert torch.equal(train(sim, range(4, 9)), expected)


def test_the_survivors_of_a_failure_use_the_share_of_their_new_graph():
    """Only the share of the complete graph, which is 1, gives all replicas the same momentum."""
    sim = simulator(uneven=True)
    train(sim, range(3))
    sim.keep([0, 2, 5], MatrixMixer(schedule("complete", 3)))
    for step in range(3):
        sim.step(batch(step, 3))
    momenta = [[state["momentum_buffer"] for state in own.state.values()] for own in sim.optimizers.all]
    torch.testing.assert_close(momenta[1:], [momenta[0]] * 2)


def test_the_option_can_be_switched_on_and_off_at_a_checkpoint():
    state = None
    errors = []
    for spec in ("dpsgd", CORRECTED, "dpsgd"):
        sim = simulator(spec=spec)
        plain = simulator(spec="dpsgd")
        if state:
            sim.load_state_dict(copy.deepcopy(state))
            plain.load_state_dict(copy.deepcopy(state) | {"algorithm": None})
        errors.append(float((train(sim, range(4)) - train(plain, range(4))).abs().max()))
        state = sim.state_dict()
    assert errors[0] == errors[2] == 0 < errors[1]


@pytest.mark.parametrize(
    "optimizer",
    [torch.optim.SGD, torch.optim.RMSprop, torch.optim.Adagrad, partial(torch.optim.Adam, betas=(0.0, 0.9))],
)
def test_an_optimizer_without_momentum_is_refused(optimizer):
    with pytest.raises(ValueError, match="has no momentum that correct_momentum could correct"):
        simulator(optimizer)


@pytest.mark.parametrize(
    ("spec", "options", "message"),
    [
        (f"{CORRECTED},order=awc", Options(), "cannot be combined with order=awc"),
        ("dpsgd:correct_momentum=0.5", Options(), "correct_momentum"),
        (f"average_state:base=({CORRECTED})", Options(), "averages the momentum itself"),
        (CORRECTED, Options(fit_to_link=True), "`fit_to_link` cannot be combined with the option correct_momentum"),
    ],
)
def test_what_would_ignore_or_break_the_correction_is_refused(spec, options, message):
    with pytest.raises(ValueError, match=message):
        check_options(algorithm(spec), options)


def test_a_graph_that_allows_no_correction_gives_a_warning():
    with pytest.warns(UserWarning, match="correct_momentum has no effect on graph"):
        algorithm(CORRECTED).prepare(schedule("ring:directed=true", 64))


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("graph", "momentum", "diverges"),
    [
        ("random_ring", 0.9, True),
        ("base_k", 0.9, True),
        ("random_ring", 0.5, False),
        ("ring", 0.9, False),
        ("ada:k0=14,over=10", 0.9, False),
    ],
)
def test_decentlam_is_refused_where_it_diverges(graph, momentum, diverges):
    n = 32
    optimizer = partial(torch.optim.SGD, lr=0.001, momentum=momentum)
    if diverges:
        with pytest.raises(ValueError, match="'decentlam' diverges on graph"):
            Simulator(build_model(), n, optimizer, loss, graph=graph, algorithm="decentlam")
    # The check sees only the momentum that the optimizer begins with.
    sim = Simulator(build_model(), n, partial(optimizer, momentum=0.1), loss, graph=graph, algorithm="decentlam")
    sim.optimizer.param_groups[0]["momentum"] = momentum
    for step in range(200):
        sim.epoch = step // 20
        sim.step(batch(step, n))
    assert (sim.buffers[0].std(dim=0).max() > 1) == diverges
