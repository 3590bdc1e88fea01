"""The simulator steps any optimizer that a function returns as plain PyTorch does, and stacks it where it can."""

import copy
import functools
import io

import pytest
import torch
from torch import nn, optim
from torch.nn.functional import cross_entropy
from torch.optim.optimizer import register_optimizer_step_post_hook

from hvd_gossip.sim import EventSimulator, Simulator, optimizers
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.sim.new_replicas import add_replicas
from hvd_gossip.sim.simulator import build_mixer
from hvd_gossip.sim.template import Template

N = 4
STEPS = 6


@pytest.fixture(autouse=True)
def blocks_of_three(monkeypatch):
    monkeypatch.setattr(optimizers, "block_rows", lambda stack: 3)


def network():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 5), nn.Linear(5, 6), nn.LayerNorm(6), nn.Tanh(), nn.Linear(6, 3)).double()
    model[0].requires_grad_(False)
    model[4].weight.lr_scale = 0.5
    return model


def batches(step, n=N):
    source = torch.Generator().manual_seed(step)
    return torch.randn(n, 8, 5, generator=source, dtype=torch.float64), torch.randint(3, (n, 8), generator=source)


def by_shape(model, **options):
    vectors = [p for p in model.parameters() if p.ndim < 2]
    matrices = [p for p in model.parameters() if p.ndim >= 2]
    groups = [{"params": vectors, "weight_decay": 0.0, "lr": 0.02}, {"params": []}, {"params": matrices}]
    return optim.AdamW(groups, **{"lr": 0.01, "weight_decay": 0.5, **options})


def by_attribute(model):
    groups = [{"params": p, "lr": getattr(p, "lr_scale", 1) / p.numel()} for p in model.parameters()]
    return optim.SGD(groups, momentum=0.9)


def clipped_through_the_model(model):
    def clip(*_):
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        model[2].bias.grad = None

    optimizer = by_shape(model)
    optimizer.register_step_pre_hook(clip)
    return optimizer


def normalized_later(model):
    weight = model[4].weight

    def normalize(optimizer, *_):
        if optimizer.state[weight]["step"] > 2:
            weight.data = weight.data / weight.data.norm()

    optimizer = by_shape(model)
    optimizer.register_step_post_hook(normalize)
    return optimizer


def with_teacher(model):
    def follow(*_):
        model[0].weight.data.lerp_(model[1].weight.data[:5], 0.1)

    optimizer = by_shape(model)
    optimizer.register_step_post_hook(follow)
    return optimizer


def patched(model):
    optimizer = optim.Adam(model.parameters(), 0.02)

    @functools.wraps(optim.Adam.step)
    def step(self):
        (group,) = self.param_groups
        group["count"] = group.get("count", 0) + 1
        nn.utils.clip_grad_norm_(group["params"], 0.1 / group["count"])
        optim.Adam.step(self)

    optimizer.step = step.__get__(optimizer)
    return optimizer


STACKED = {
    "by_shape": by_shape,
    "by_attribute": by_attribute,
    "fused": functools.partial(by_shape, fused=True),
    "foreach": functools.partial(by_shape, foreach=True),
    "tensor_lr": lambda model: by_shape(model, lr=torch.tensor(0.01, dtype=torch.float64)),
    "named_backwards": lambda model: optim.Adam(list(model.named_parameters())[::-1], 0.01),
    "initial_state": lambda model: optim.Adagrad(model.parameters(), 0.1, initial_accumulator_value=0.3),
}
SEPARATE = {f.__name__: f for f in (clipped_through_the_model, normalized_later, with_teacher, patched)}
RECIPES = STACKED | SEPARATE


def simulator(recipe, n=N, **options):
    model = network()

    def factory(parameters):
        assert [p.shape for p in parameters] == [p.shape for p in model.parameters() if p.requires_grad]
        trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        with Template(model, trained).holding(parameters):
            return recipe(model)

    return Simulator(model, n, factory, **options)


def one_cycle(optimizer):
    peaks = [float(group["lr"]) for group in optimizer.param_groups]
    return optim.lr_scheduler.OneCycleLR(optimizer, peaks, 20, cycle_momentum=not isinstance(optimizer, optim.Adagrad))


def stored(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def train(sim, steps):
    for step in steps:
        sim.step(batches(step, sim.n))
    return sim.buffers[0]


@pytest.mark.sampled(5)
@pytest.mark.parametrize("algorithm", ["solo", "allreduce"])
@pytest.mark.parametrize("name", RECIPES)
def test_replicas_step_as_in_plain_pytorch(name, algorithm):
    sim = simulator(RECIPES[name], algorithm=algorithm)
    scheduler = one_cycle(sim.optimizer)
    for step in range(STEPS):
        sim.step(batches(step))
        scheduler.step()
    assert sim.optimizers.stacked == (name in STACKED)
    for index in range(N):
        model = network()
        optimizer = RECIPES[name](model)
        scheduler = one_cycle(optimizer)
        for step in range(STEPS):
            inputs, labels = (part[index] if algorithm == "solo" else part.flatten(0, 1) for part in batches(step))
            optimizer.zero_grad()
            cross_entropy(model(inputs), labels).backward()
            optimizer.step()
            scheduler.step()
        torch.testing.assert_close(sim.stack.replica(index).state_dict(), model.state_dict())


@pytest.mark.sampled(7)
@pytest.mark.parametrize("options", [{}, {"graph": "ring"}, {"algorithm": "decentlam", "graph": "ring"}], ids=str)
@pytest.mark.parametrize("name", RECIPES)
def test_stacking_and_resuming_change_nothing(name, options):
    if "algorithm" in options and name != "by_attribute":
        options = {"algorithm": "gradient_tracking", "graph": "ring"}
    whole, resumed = (simulator(RECIPES[name], **options) for _ in range(2))
    train(whole, range(3))
    resumed.load_state_dict(stored(whole.state_dict()))
    assert torch.equal(train(resumed, range(3, 12)), train(whole, range(3, 12)))
    torch.testing.assert_close(train(simulator(RECIPES[name], uneven=True, **options), range(12)), whole.buffers[0])


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", RECIPES)
def test_survivors_and_new_replicas_step_as_one_model(name):
    sim = simulator(RECIPES[name], algorithm="allreduce", uneven=True)
    alone = simulator(RECIPES[name], 1, algorithm="allreduce")

    def step(number):
        sim.step(batches(number, sim.n))
        alone.step(tuple(part.flatten(0, 1)[None] for part in batches(number, sim.n)))

    step(0)
    sim.keep([1, 3], build_mixer(sim.algorithm, "auto", None, [1, 1]))
    step(1)
    state = add_replicas(stored(sim.state_dict()), [1, 3], N)
    sim = simulator(RECIPES[name], algorithm="allreduce", uneven=True)
    sim.load_state_dict(state)
    step(2)
    torch.testing.assert_close(sim.buffers[0], alone.buffers[0].expand(N, -1))


@pytest.mark.sampled(5, shift=1)
@pytest.mark.parametrize("name", RECIPES)
def test_asynchronous_replicas_learn_and_resume(name):
    def events():
        sim = simulator(RECIPES[name], algorithm="adpsgd", graph="ring", uneven=True)
        return EventSimulator(sim, lambda rank: tuple(part[rank] for part in batches(0)), ComputeTimes(N))

    whole, resumed = events(), events()
    first = whole.run(3 * N)[:N]
    resumed.load_state_dict(stored(whole.state_dict()))
    last = whole.run(9 * N)[-N:]
    resumed.run(9 * N)
    assert torch.equal(resumed.sim.buffers[0], whole.sim.buffers[0])
    assert sum(step.loss for step in last) < sum(step.loss for step in first)


@pytest.mark.parametrize("name", ["by_shape", "named_backwards", "initial_state"])
def test_a_state_numbers_the_trained_parameters_in_the_order_of_the_model(name):
    sim = simulator(RECIPES[name], uneven=True)
    train(sim, range(1))
    state = sim.state_dict()["optimizers"][0]["state"]
    shapes = {number: list(entries.values())[-1].shape for number, entries in state.items()}
    assert shapes == dict(enumerate(p.shape for p in sim.stack.trained.values()))


@pytest.mark.parametrize("rows", [1, 3, N])
@pytest.mark.parametrize("recipe", [by_shape, lambda model: optim.SGD(model.parameters(), 0.1)])
def test_a_stacked_state_continues_with_an_optimizer_for_each_replica(monkeypatch, recipe, rows):
    monkeypatch.setattr(optimizers, "block_rows", lambda stack: rows)
    whole, resumed = simulator(recipe), simulator(recipe, uneven=True)
    train(whole, range(3))
    resumed.load_state_dict(stored(whole.state_dict()))
    torch.testing.assert_close(train(resumed, range(3, 12)), train(whole, range(3, 12)))


def test_a_state_in_which_all_parameters_counted_as_matrices_continues():
    def grouped(dimensions, parameters):
        groups = [[p for p in parameters if (p.ndim >= dimensions) == is_matrix] for is_matrix in (True, False)]
        return optim.Adam([{"params": group} for group in groups])

    whole, resumed = (Simulator(network(), N, functools.partial(grouped, d), algorithm="allreduce") for d in (1, 2))
    train(whole, range(3))
    resumed.load_state_dict(stored(whole.state_dict()))
    assert torch.equal(train(resumed, range(3, 6)), train(whole, range(3, 6)))


def test_gossip_sees_the_gradients_that_a_hook_leaves():
    def halving(model):
        def halve(*_):
            for parameter in model[1:].parameters():
                parameter.grad = parameter.grad / 2

        optimizer = by_shape(model)
        optimizer.register_step_pre_hook(halve)
        return optimizer

    expected = simulator(by_shape, loss=lambda model, inputs, labels: cross_entropy(model(inputs), labels) / 2)
    torch.testing.assert_close(train(simulator(halving), range(12)), train(expected, range(12)))


def test_frozen_parameters_in_the_optimizer_stay_as_they_are():
    sim = simulator(by_shape)
    frozen = sim.stack.model[0].weight
    frozen.grad = torch.ones_like(frozen)
    train(sim, range(1))
    assert torch.equal(frozen, network()[0].weight)
    frozen.requires_grad_()
    with pytest.raises(ValueError, match="unfreezes '0.weight'"):
        train(sim, range(1))


def test_a_hook_for_all_optimizers_sees_plain_shapes():
    shapes = []
    with register_optimizer_step_post_hook(lambda own, *_: shapes.append(own.param_groups[0]["params"][0].shape)):
        train(Simulator(network(), N, optim.SGD), range(1))
    assert shapes == [(6, 5)] * N


def test_a_hook_that_only_the_lead_would_run_is_refused():
    sim = simulator(by_shape)
    sim.optimizer.register_step_pre_hook(print)
    with pytest.raises(ValueError, match="Add it in the function that creates the optimizer"):
        train(sim, range(1))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda parameters: parameters[0].register_hook(torch.neg), "register hooks"),
        (lambda parameters: parameters[0].requires_grad_(False), "cannot freeze"),
        (lambda parameters: parameters.pop(), "has 5 of them and 0 others"),
        (lambda parameters: parameters.append(copy.deepcopy(parameters[0])), "has 6 of them and 1 others"),
    ],
)
def test_what_the_function_cannot_do_is_refused(change, message):
    def factory(parameters):
        change(held := list(parameters))
        return optim.SGD(held)

    with pytest.raises(ValueError, match=message):
        Simulator(network(), N, factory)
