"""The simulator gives up vmap where it would differ from plain PyTorch, and only there."""

import io

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from hvd_gossip.models import IMAGE_MODELS, SmallGPT
from hvd_gossip.sim import Simulator, gradients

N = 3
STEPS = 5
SETTINGS = {"step": 0}


class Reverse(torch.autograd.Function):
    generate_vmap_rule = True

    @staticmethod
    def forward(x):
        return x.clone()

    @staticmethod
    def setup_context(context, inputs, output):
        pass

    @staticmethod
    def backward(context, gradient):
        return -gradient


class WrongRule(Reverse):
    """Its rule for vmap forgets the backward pass."""

    generate_vmap_rule = False

    @staticmethod
    def vmap(info, dimensions, x):
        return x.clone(), dimensions[0]


class Adversarial(nn.Module):
    """A function acts on the features of a second head, which begins at zero and counts for very little."""

    def __init__(self, function):
        super().__init__()
        torch.manual_seed(0)
        self.label = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))
        self.features = nn.Linear(4, 4)
        self.domain = nn.Linear(4, 3)
        nn.init.zeros_(self.domain.weight)
        self.register_buffer("steps", torch.zeros(()))
        self.function = function
        self.listed = [self.features.weight]

    def forward(self, x):
        self.steps.add_(1)
        return self.label(x) + 1e-9 * self.domain(self.function(self, self.features(x).tanh()))


def guarded(model, hidden):
    if hidden.requires_grad:
        hidden.register_hook(torch.neg)
    return hidden


def ramped(model, hidden):
    if hidden.grad_fn is not None:
        hidden.register_hook(lambda gradient: gradient * (1 - (model.steps - 1) / 2))
    return hidden


def after_a_warmup(model, hidden):
    return guarded(model, hidden) if hidden.requires_grad and model.steps > 2 else hidden


def switched_on(model, hidden):
    return guarded(model, hidden) if SETTINGS["step"] > 1 else hidden


def unguarded_later(model, hidden):
    if SETTINGS["step"] > 1:
        hidden.register_hook(torch.neg)
    return hidden


def referenced_later(model, hidden):
    return hidden @ model.listed[0] if SETTINGS["step"] > 1 else hidden


def stale_reference(model, hidden):
    return hidden @ model.listed[0].detach()


def wrong_rule(model, hidden):
    return WrongRule.apply(hidden)


def right_rule(model, hidden):
    return Reverse.apply(hidden)


def asks_about_constants(model, hidden):
    return hidden * (1 + model.steps.requires_grad + hidden.detach().requires_grad)


def unchanged(model, hidden):
    return hidden


def hook_module(model):
    model.domain.register_full_backward_hook(lambda module, inputs, outputs: (-inputs[0],))


def hook_parameter(model):
    model.features.weight.register_hook(torch.neg)


def freeze(model):
    model.features.requires_grad_(False)


def adam(parameters):
    return torch.optim.Adam([{"params": parameters[:2], "lr": 0.0}, {"params": parameters[2:]}], 0.05, eps=1e-30)


def batches(step):
    source = torch.Generator().manual_seed(step)
    return torch.randn(N, 6, 4, generator=source, dtype=torch.float64), torch.randint(3, (N, 6), generator=source)


def train(step_once, model, change, steps=None):
    for step in steps or range(STEPS):
        SETTINGS["step"] = step
        if change and step == 2:
            change(model)
        step_once(batches(step))


def check_against_plain_pytorch(function, change=None):
    sim = Simulator(Adversarial(function).double(), N, adam, algorithm="solo")
    train(sim.step, sim.stack.model, change)
    for index in range(N):
        model = Adversarial(function).double()
        optimizer = adam(list(model.parameters()))

        def step(batch, index=index, model=model, optimizer=optimizer):
            optimizer.zero_grad()
            cross_entropy(model(batch[0][index]), batch[1][index]).backward()
            optimizer.step()

        train(step, model, change)
        torch.testing.assert_close(sim.stack.replica(index).state_dict(), model.state_dict())
    return sim.gradients.obstacle


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "function",
    [guarded, ramped, after_a_warmup, switched_on, unguarded_later, referenced_later, stale_reference, wrong_rule],
)
def test_what_vmap_would_lose_is_computed_one_by_one(function):
    assert check_against_plain_pytorch(function)


@pytest.mark.parametrize("change", [hook_module, hook_parameter, freeze])
def test_a_script_may_change_the_model_during_training(change):
    assert check_against_plain_pytorch(unchanged, change)


@pytest.mark.parametrize("function", [unchanged, right_rule, asks_about_constants])
def test_what_vmap_keeps_stays_batched(function):
    assert check_against_plain_pytorch(function) is None


@pytest.mark.sampled(4)
@pytest.mark.parametrize("function", [unchanged, switched_on, wrong_rule])
@pytest.mark.parametrize("stop", [1, 3])
def test_a_resumed_run_decides_as_the_whole_run(function, stop, monkeypatch):
    whole, resumed = (Simulator(Adversarial(function).double(), N, adam, graph="ring") for _ in range(2))
    train(whole.step, None, None, range(stop))
    torch.save(whole.state_dict(), file := io.BytesIO())
    resumed.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    monkeypatch.setattr(gradients, "find_difference", lambda compute: "a result, by chance")
    for sim in (whole, resumed):
        train(sim.step, None, None, range(stop, STEPS))
    assert torch.equal(resumed.buffers[0], whole.buffers[0])
    assert resumed.gradients.obstacle == whole.gradients.obstacle


class Pooled(nn.Module):
    """The biases of the keys and of the score have gradients that are nothing but rounding errors."""

    def __init__(self):
        super().__init__()
        self.layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        self.score = nn.Linear(8, 1)
        self.head = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))

    def forward(self, images):
        hidden = self.layer(images[:, 0])
        return self.head((self.score(hidden).softmax(1) * hidden).sum(1))


def convolutions():
    layers = [layer for _ in range(6) for layer in (nn.Conv2d(3, 3, 3, padding=1), nn.BatchNorm2d(3), nn.ReLU())]
    return nn.Sequential(*layers, nn.MaxPool2d(2), nn.Flatten(), nn.Linear(48, 3))


def in_bfloat16(model, inputs, labels):
    with torch.autocast("cpu", torch.bfloat16):
        return cross_entropy(model(inputs).float(), labels)


def last_token(model, inputs, labels):
    return cross_entropy(model(inputs[:, 0, 0].abs().long())[:, -1], labels)


ORDINARY = {
    "attention": (Pooled, gradients.cross_entropy),
    "convolutions": (convolutions, gradients.cross_entropy),
    "autocast": (convolutions, in_bfloat16),
    "resnet20": (lambda: IMAGE_MODELS["resnet20"]((3, 8, 8), 3), gradients.cross_entropy),
    "gpt": (lambda: SmallGPT(10, 8), last_token),
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", ORDINARY)
def test_rounding_is_no_reason_to_give_up_vmap(name):
    build, loss = ORDINARY[name]
    for seed in range(3):
        torch.manual_seed(seed)
        sim = Simulator(build(), N, torch.optim.SGD, loss)
        sim.step((torch.randn(N, 6, 3, 8, 8), torch.randint(3, (N, 6))))
        assert sim.gradients.obstacle is None


def test_different_random_numbers_are_no_reason_either():
    sim = Simulator(nn.Sequential(nn.Linear(4, 3), nn.Dropout()).double(), N, torch.optim.SGD, randomness="different")
    sim.step(batches(0))
    assert sim.gradients.obstacle is None


@pytest.mark.parametrize("chunk", [None, 1])
def test_a_loss_may_accumulate_gradients(chunk):
    def in_halves(model, inputs, labels):
        (cross_entropy(model(inputs[:3]), labels[:3]) / 2).backward()
        return cross_entropy(model(inputs[3:]), labels[3:]) / 2

    model = nn.Linear(4, 3).double()
    halves, whole = Simulator(model, N, torch.optim.SGD, in_halves, chunk=chunk), Simulator(model, N, torch.optim.SGD)
    for sim in (halves, whole):
        train(sim.step, None, None)
    torch.testing.assert_close(halves.gradients.values, whole.gradients.values)
