"""Graphs and gossip on ranks take allreduce's step sizes: a common factor for clipping, and Adam's shared moments."""

import copy
import logging

import pytest
import torch
from mpi4py import MPI
from small_regression import OPTIMIZERS, batch, build_model, flat, loss
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.sim import Simulator

pytestmark = pytest.mark.some_on_four_ranks

LIMIT = 0.1
ALLREDUCE = {"algorithm": "allreduce", "allreduce_backend": "mpi"}
COMPLETE = {"graph": "complete"}
ON_GRAPHS = [{"graph": "ring"}, {"graph": "ring", "algorithm": "dpsgd:gain=true"}]


@pytest.fixture(autouse=True)
def _started():
    hvd.init()
    yield
    hvd.shutdown()


def own_loss(model, step):
    return loss(model, *(part[hvd.rank()] for part in batch(step, hvd.size())))


def clip_all(model, step):
    nn.utils.clip_grad_norm_(model.parameters(), LIMIT)


def clip_layers(model, step):
    for layer in (model[0], model[2]):
        nn.utils.clip_grad_norm_(layer.parameters(), LIMIT)


def clip_twice(model, step):
    clip_all(model, step)
    clip_all(model, step)


def clip_then_halve(model, step):
    clip_all(model, step)
    for parameter in model.parameters():
        if parameter.grad is not None:
            parameter.grad /= 2


def read_then_clip(model, step):
    nn.utils.clip_grad_norm_(model.parameters(), float("inf"))
    clip_all(model, step)


def read_with_a_large_limit(model, step):
    if hvd.rank() == 0:
        nn.utils.clip_grad_norm_(model.parameters(), 1e9)
    clip_all(model, step)


def clip_loosely_first(model, step):
    nn.utils.clip_grad_norm_(model.parameters(), 100.0)
    clip_all(model, step)


def clip_later(model, step):
    if step >= 5:
        clip_all(model, step)


def clip_in_two_calls(model, step):
    norm = nn.utils.get_total_norm([parameter.grad for parameter in model.parameters()])
    nn.utils.clip_grads_with_norm_(model.parameters(), LIMIT, norm)


def add_penalty(model, step):
    for parameter in model.parameters():
        parameter.grad.add_(0.05 * parameter.detach() + 0.01 * parameter.detach().sign())


def clip_then_add_penalty(model, step):
    clip_all(model, step)
    add_penalty(model, step)


def add_penalty_then_clip(model, step):
    add_penalty(model, step)
    clip_all(model, step)


def prune(model, step):
    model[0].weight.grad[:2] = 0


def clip_by_value(model, step):
    nn.utils.clip_grad_value_(model.parameters(), 0.05)


def clamp_data(model, step):
    for parameter in model.parameters():
        parameter.grad.data.clamp_(-0.05, 0.05)


def clip_largest_entry(model, step):
    nn.utils.clip_grad_norm_(model.parameters(), 0.05, norm_type="inf")


def clip_by_hand(model, step):
    for parameter in model.parameters():
        parameter.grad = parameter.grad * (LIMIT / parameter.grad.norm()).clamp(max=1)


def clip_by_hand_later(model, step):
    if step >= 5:
        clip_by_hand(model, step)


def clip_by_hand_with_decay(model, step):
    clip_by_hand(model, step)
    for parameter in model.parameters():
        parameter.grad.add_(parameter.detach(), alpha=5e-4)


def clamp_then_clip(model, step):
    clamp_data(model, step)
    clip_all(model, step)


def normalize(model, step):
    for parameter in model.parameters():
        parameter.grad *= 10 / parameter.grad.norm()


def build(name="sgd", **options):
    model = build_model()
    return model, hvd.DistributedOptimizer(OPTIMIZERS[name](model.parameters()), **options)


def train(model, optimizer, steps, clip=clip_all):
    for step in steps:
        optimizer.zero_grad()
        own_loss(model, step).backward()
        clip(model, step)
        optimizer.step()
    return flat(model)


def plain(steps, clip=clip_all, has_data=lambda rank, step: True):
    """Return the result of plain PyTorch on the global batches."""
    model = build_model()
    optimizer = OPTIMIZERS["sgd"](model.parameters())
    for step in steps:
        optimizer.zero_grad()
        for rank, own in enumerate(zip(*batch(step, hvd.size()), strict=True)):
            (loss(model, *own) * has_data(rank, step) / hvd.size()).backward()
        clip(model, step)
        optimizer.step()
    return flat(model)


@pytest.mark.sampled(7)
@pytest.mark.parametrize(
    "clip",
    [
        clip_all,
        clip_layers,
        clip_twice,
        clip_then_halve,
        read_then_clip,
        read_with_a_large_limit,
        clip_loosely_first,
        clip_later,
        clip_in_two_calls,
        add_penalty,
        clip_then_add_penalty,
        add_penalty_then_clip,
        prune,
    ],
)
def test_the_complete_graph_clips_as_plain_pytorch_does(clip):
    torch.testing.assert_close(train(*build(**COMPLETE), range(8), clip), plain(range(8), clip), rtol=0, atol=1e-5)


@pytest.mark.sampled(7)
@pytest.mark.ranks(2, 4, reason="a single rank clips as plain PyTorch does")
@pytest.mark.parametrize("options", [{"graph": "ring"}, {"algorithm": "gossip"}], ids=str)
@pytest.mark.parametrize(
    "clip",
    [
        clip_by_value,
        clamp_data,
        clip_largest_entry,
        clip_by_hand,
        clip_by_hand_later,
        clip_by_hand_with_decay,
        clamp_then_clip,
        normalize,
    ],
)
def test_other_ways_of_clipping_are_refused_on_a_graph(clip, options):
    if "algorithm" in options:
        # Without a graph, the script clips the mean.
        results = [train(*build(algorithm=name), range(9), clip) for name in ("gossip", "mean")]
        torch.testing.assert_close(*results)
        return
    is_call = clip in (clip_by_value, clip_largest_entry)
    with pytest.raises(
        ValueError, match="by another norm" if is_call else "was clipped or scaled, but not by the same"
    ):
        train(*build(**options), range(9), clip)


@pytest.mark.parametrize("clip", [clip_by_value, clip_by_hand])
def test_a_script_may_declare_that_it_clips_its_own_gradient(clip):
    expected = train(*build(algorithm="dpsgd", **COMPLETE), range(4), clip)
    torch.testing.assert_close(train(*build(backward_passes_per_step=2, **COMPLETE), range(4), clip), expected)


@pytest.mark.sampled(8)
@pytest.mark.parametrize("clip", [add_penalty, clip_then_add_penalty, clip_twice, prune])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_harmless_edits_pass_while_the_replicas_differ(clip, dtype):
    model = build_model(dtype)
    optimizer = hvd.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()), graph="ring:weights=lazy")
    for step in range(70):
        optimizer.zero_grad()
        loss(model, *(part[hvd.rank()] for part in batch(step, hvd.size(), dtype))).backward()
        clip(model, step)
        optimizer.step()
    assert flat(model).isfinite().all()


@pytest.mark.parametrize("clips", [False, True])
@pytest.mark.parametrize("enabled", [True, False])
def test_each_rank_may_have_its_own_loss_scale(clips, enabled):
    model, optimizer = build(**COMPLETE)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0 ** (3 + hvd.rank()), enabled=enabled)
    for step in range(5):
        optimizer.zero_grad()
        scaler.scale(own_loss(model, step)).backward()
        if clips:
            scaler.unscale_(optimizer)
            clip_all(model, step)
        scaler.step(optimizer)
        scaler.update()
    torch.testing.assert_close(flat(model), plain(range(5), clip_all if clips else lambda *_: None))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("first_step", [0, 3])
def test_a_rank_may_clip_alone(first_step):
    def clip_alone(model, step):
        if hvd.rank() == 0 and step >= first_step:
            clip_all(model, step)

    # The others learn of the calls only after 32 steps, unless the first step has one.
    model, optimizer = build(**COMPLETE)
    train(model, optimizer, range(40), clip_alone)
    assert hvd.consensus_distance(model) == pytest.approx(0, abs=1e-9)


def test_a_rank_may_skip_a_batch_that_it_has_clipped():
    model, optimizer = build(**COMPLETE)
    train(model, optimizer, range(3))
    if hvd.rank() == 0:
        own_loss(model, 99).backward()
        clip_all(model, 99)
        optimizer.synchronize()
    train(model, optimizer, range(3, 6))
    assert optimizer.gossip.step_count == 6


@pytest.mark.sampled(3)
@pytest.mark.parametrize("algorithm", ["dpsgd:order=awc,gain=true", "gossip", "gossip:delay=true"])
def test_clipping_works_with_background_averages_and_join(algorithm):
    model = build_model()
    optimizer = hvd.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()), algorithm=algorithm, overlap=model)
    train(model, optimizer, range(40 if hvd.rank() == 0 else 35))
    hvd.join()
    assert optimizer.gossip.step_count == 40


@pytest.mark.parametrize("way", ["closure", "hook", "compiled"])
def test_clipping_is_found_wherever_the_script_calls_it(way):
    model, optimizer = build(**COMPLETE)
    clip = torch.compile(clip_all, backend="eager") if way == "compiled" else clip_all
    if way == "hook":
        optimizer.register_step_pre_hook(lambda *_: clip(model, 0))

    def closure(step):
        optimizer.zero_grad()
        own_loss(model, step).backward()
        if way != "hook":
            clip(model, 0)

    for step in range(4):
        if way == "closure":
            optimizer.step(lambda step=step: closure(step))
        else:
            closure(step)
            optimizer.step()
    torch.testing.assert_close(flat(model), plain(range(4)))


@pytest.mark.parametrize("own_steps", [0, 2])
def test_a_rank_that_has_joined_counts_as_a_gradient_of_zeros(own_steps):
    last = hvd.size() - 1

    def has_data(rank, step):
        return rank != last or last == 0 or step < own_steps

    model, optimizer = build(**COMPLETE)
    train(model, optimizer, [step for step in range(5) if has_data(hvd.rank(), step)])
    hvd.join()
    torch.testing.assert_close(flat(model), plain(range(5), has_data=has_data))


@pytest.mark.parametrize("options", [COMPLETE, COMPLETE | {"algorithm": "dpsgd:correct_momentum=true"}], ids=str)
def test_a_layer_that_one_rank_uses_keeps_its_momentum(options):
    def head_loss(model, rank, step):
        inputs, targets = (part[rank] for part in batch(step, hvd.size()))
        return loss(model, inputs, targets) if rank == 0 else model[0](inputs).square().mean()

    model, optimizer = build(**options)
    reference = build_model()
    pooled = OPTIMIZERS["sgd"](reference.parameters())
    for step in range(8):
        optimizer.zero_grad()
        head_loss(model, hvd.rank(), step).backward()
        optimizer.step()
        pooled.zero_grad()
        (sum(head_loss(reference, rank, step) for rank in range(hvd.size())) / hvd.size()).backward()
        pooled.step()
    torch.testing.assert_close(flat(model), flat(reference))
    assert (model[2].weight.grad is None) == (hvd.rank() > 0)


def test_clipping_before_the_declared_passes_are_complete_stays_local():
    local = train(*build(algorithm="dpsgd:correct_momentum=true", **COMPLETE), range(4))
    assert torch.equal(train(*build(backward_passes_per_step=2, **COMPLETE), range(4)), local)


@pytest.mark.parametrize("options", [COMPLETE, {"algorithm": "gossip"}], ids=str)
def test_a_short_group_gets_the_common_factor_as_a_full_one_does(options):
    def train_groups(declares_each):
        model, optimizer = build(backward_passes_per_step=3, **options)
        for step, passes in enumerate([3, 2, 3, 1]):
            if declares_each:
                optimizer.set_backward_passes_per_step(passes)
            optimizer.zero_grad()
            for number in range(passes):
                own_loss(model, 10 * step + number).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.01)
            optimizer.step()
        return flat(model)

    assert torch.equal(train_groups(False), train_groups(True))


def test_a_script_that_does_not_clip_only_corrects_the_momentum_and_sends_as_much_as_dpsgd():
    results = []
    for algorithm in ("auto", "dpsgd:correct_momentum=true"):
        model, optimizer = build(graph="ring", algorithm=algorithm)
        result = train(model, optimizer, range(40), lambda *_: None)
        results.append((result.tolist(), optimizer.gossip.traffic.bytes))
    assert results[0] == results[1]


@pytest.mark.ranks(4, reason="rank 0 must not be a neighbor of rank 2")
def test_a_script_that_does_not_clip_waits_only_for_its_neighbors(here):
    model, optimizer = build(graph="ring")
    train(model, optimizer, range(3), lambda *_: None)
    if here.rank == 2:
        MPI.COMM_WORLD.recv(source=0)
    train(model, optimizer, [3], lambda *_: None)
    if here.rank == 0:
        MPI.COMM_WORLD.send(None, 2)
    assert optimizer.gossip.step_count == 4


def test_a_gradient_that_is_not_finite_does_not_spoil_the_factor():
    model, optimizer = build(**COMPLETE)
    before = flat(model)
    (own_loss(model, 0) * (torch.nan if hvd.rank() == 0 else 1)).backward()
    if not nn.utils.clip_grad_norm_(model.parameters(), LIMIT).isfinite():
        model.zero_grad(set_to_none=False)
    optimizer.step()
    assert (flat(model) - before).norm() == pytest.approx(0.05 * LIMIT * (hvd.size() > 1), rel=1e-4)


@pytest.mark.sampled(8)
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize(
    "options", [*ON_GRAPHS, {"algorithm": "gossip"}, {"graph": "ring", "transport": "gloo"}], ids=str
)
def test_ranks_equal_the_simulator(name, options):
    simulated = {key: value for key, value in options.items() if key != "transport"}
    sim = Simulator(build_model(), hvd.size(), OPTIMIZERS[name], loss, clip_norm=LIMIT, **simulated)
    for step in range(12):
        sim.step(batch(step, hvd.size()))
    torch.testing.assert_close(train(*build(name, **options), range(12)), flat(sim.stack.replica(hvd.rank())))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("options", ON_GRAPHS, ids=str)
def test_resuming_is_exact(name, options):
    model, optimizer = build(name, **options)
    train(model, optimizer, range(5))
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    expected = train(model, optimizer, range(5, 10))
    model, optimizer = build(name, **options)
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    assert torch.equal(train(model, optimizer, range(5, 10)), expected)


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("options", ON_GRAPHS, ids=str)
def test_a_state_of_the_papers_dpsgd_continues_on_a_graph(name, options):
    model, optimizer = build(name, graph="ring", algorithm="dpsgd:gain=false")
    train(model, optimizer, range(3))
    resumed = hvd.DistributedOptimizer(OPTIMIZERS[name](model.parameters()), **options)
    resumed.load_state_dict(optimizer.state_dict())
    assert train(model, resumed, range(3, 8)).isfinite().all()
    assert resumed.gossip.step_count == 8


@pytest.mark.sampled(3)
@pytest.mark.parametrize("sets_graph", [False, True])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_state_without_the_momentum_correction_continues_without_it(name, sets_graph):
    model, optimizer = build(name, **ON_GRAPHS[1])
    train(model, optimizer, range(5))
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    expected = train(model, optimizer, range(5, 10))
    model, optimizer = build(name, graph="ring")
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    if sets_graph:
        optimizer.set_graph("ring")
    assert torch.equal(train(model, optimizer, range(5, 10)), expected)


@pytest.mark.parametrize("options", ON_GRAPHS, ids=str)
def test_ranks_follow_a_state_that_only_one_has_loaded(options):
    model, optimizer = build(**options)
    train(model, optimizer, range(5))
    model, resumed = build(graph="ring")
    if hvd.rank() == 0:
        resumed.load_state_dict(optimizer.state_dict())
    train(model, resumed, range(5, 8))
    assert (resumed.gossip.step_count, resumed.gossip.method.spec) == (8, optimizer.gossip.method.spec)


def test_dpsgd_continues_a_state_of_the_default():
    model, optimizer = build(graph="ring")
    train(model, optimizer, range(5))
    model, resumed = build(graph="ring", algorithm="dpsgd")
    resumed.load_state_dict(optimizer.state_dict())
    train(model, resumed, range(5, 8))
    assert resumed.gossip.step_count == 8


def test_the_cap_of_the_gain_is_that_of_the_simulator_and_is_resumed(monkeypatch):
    # Four replicas stay too close for the real limit.
    monkeypatch.setattr("hvd_gossip.algorithms.feedback.gain.MAX_EXCESS", 0.002)
    monkeypatch.setattr("hvd_gossip.algorithms.feedback.gain.NOISE_MARGIN", 0)

    def adamw(parameters):
        return torch.optim.AdamW(parameters, lr=1.0)

    graph = "ring:weights=lazy"
    sim = Simulator(build_model(), hvd.size(), adamw, loss, graph=graph)
    for step in range(10):
        sim.step(batch(step, hvd.size()))
    model = build_model()
    state = None
    for steps in (range(6), range(6, 10)):
        optimizer = hvd.DistributedOptimizer(adamw(model.parameters()), graph=graph)
        if state:
            optimizer.load_state_dict(state)
        train(model, optimizer, steps, lambda *_: None)
        state = copy.deepcopy(optimizer.state_dict())
    torch.testing.assert_close(flat(model), flat(sim.stack.replica(hvd.rank())))
    assert hvd.size() < 4 or optimizer.gossip.feedback.gain_cap.value < 0.9 * hvd.size() ** 0.5


class SignSGD(torch.optim.Optimizer):
    """Like transformers' Adafactor, it chooses its own learning rate."""

    def __init__(self, parameters, weight_decay=0.0):
        super().__init__(parameters, {"lr": None, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter -= 0.01 * (parameter.grad.sign() + group["weight_decay"] * parameter)


@pytest.mark.ranks(2, 4, reason="a single rank needs no rule")
@pytest.mark.parametrize("sets_graph", [False, True])
def test_a_third_party_optimizer_has_to_declare_its_rule(sets_graph):
    model = build_model()
    optimizer = hvd.DistributedOptimizer(SignSGD(model.parameters()), **({} if sets_graph else COMPLETE))
    if sets_graph:
        train(model, optimizer, range(1))
    with pytest.raises(ValueError, match=r"whether SignSGD normalizes .* optimizer\.normalizes_gradients"):
        optimizer.set_graph("ring") if sets_graph else train(model, optimizer, range(1))


def test_a_group_without_a_learning_rate_keeps_its_weight_decay():
    model = nn.Linear(8, 4, bias=False)
    nn.init.ones_(model.weight)
    optimizer = hvd.DistributedOptimizer(SignSGD(model.parameters(), weight_decay=1.0), **COMPLETE)
    optimizer.normalizes_gradients = True
    for _ in range(20):
        # The signs cancel, so the gain is as large as it can be.
        model.weight.grad = torch.full_like(model.weight, (-1.0) ** hvd.rank() * (hvd.size() > 1))
        optimizer.step()
    torch.testing.assert_close(model.weight.detach(), torch.full_like(model.weight, 0.99**20))
    assert optimizer.param_groups[0]["weight_decay"] == 1


@pytest.mark.ranks(2, 4, reason="a single rank takes plain steps")
def test_an_algorithm_that_needs_the_learning_rate_says_so():
    model = build_model()
    with pytest.raises(ValueError, match="needs the learning rate, but a parameter group of SignSGD has none"):
        train(model, hvd.DistributedOptimizer(SignSGD(model.parameters()), algorithm="dsgd_ac"), range(2))


def test_adams_squares_arrive_a_step_late_on_a_graph():
    model, optimizer = build("adamw", graph="ring")
    train(model, optimizer, range(3))
    feedback = optimizer.gossip.feedback
    assert hvd.size() == 1 or feedback.second_moments.delayed.work is not None


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({}, "algorithm mean; averaging gradients exactly"),
        ({"algorithm": "mean", "compression": "int4"}, "algorithm mean; averaging gradients in 4 bits"),
        (ALLREDUCE, "algorithm allreduce"),
        (ON_GRAPHS[0], "algorithm gossip on graph ring; updates of SGD need no scaling"),
        (ON_GRAPHS[1], "algorithm dpsgd:gain=true on graph ring;"),
    ],
    ids=str,
)
def test_rank_0_names_the_method_once(options, line, monkeypatch):
    lines = []
    monkeypatch.setattr(logging.getLogger("hvd_gossip.torch.engine.methods"), "info", lines.append)
    train(*build(**options), range(3), lambda *_: None)
    assert [text.startswith(line) for text in lines] == [True] * (hvd.rank() == 0 and hvd.size() > 1)
