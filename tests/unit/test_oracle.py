"""With one group of all replicas, the mean model of adaptive gossip moves as the model of allreduce does.

Each seed draws an optimizer with its options, a dtype, and how gradients are missing, clipped and accumulated. The
gradients do not depend on the parameters, so rounding errors cannot grow, and any difference comes from the method.
"""

import random
from functools import cache, partial

import pytest
import torch
from torch import nn, optim

from hvd_gossip.sim import Simulator

REPLICAS, STEPS = 4, 60
SHAPES = {"dense": (16, 16), "rare_rows": (48, 8), "head": (8, 16), "skewed": (8, 16)}
COMPLETE = {"graph": "complete"}
ALLREDUCE = {"algorithm": "allreduce"}


def draw_optimizer(draw):
    """Return the class of an optimizer, and its options."""
    name = draw.choice(["Adam", "AdamW", "NAdam", "RAdam", "RMSprop", "Adagrad", "SGD"])
    options = {"lr": 2e-3, "maximize": draw.random() < 0.3, "weight_decay": draw.choice([0.0, 0.1])}
    if "Adam" in name:
        options["betas"] = draw.choice([(0.9, 0.999), (0.9, 0.95), (0.5, 0.99)])
    if name in ("Adam", "AdamW"):
        options["amsgrad"] = draw.random() < 0.3
    if name in ("Adam", "AdamW", "SGD", "Adagrad") and draw.random() < 0.3:
        options["fused"] = True
    elif draw.random() < 0.5:
        options["foreach"] = True
    if name in ("RMSprop", "SGD"):
        options["momentum"] = draw.choice([0.0, 0.9])
    if name == "RMSprop":
        options["centered"] = draw.random() < 0.4
    if name == "SGD":
        options["nesterov"] = bool(options["momentum"]) and draw.random() < 0.5
    return getattr(optim, name), options


class Model(nn.Module):
    """Its gradients are its inputs. The head has none where it is not used."""

    def __init__(self, dtype):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        for name, shape in SHAPES.items():
            setattr(self, name, nn.Parameter((0.02 * torch.randn(shape, generator=generator)).to(dtype)))

    def forward(self, *gradients):
        pairs = zip(SHAPES, gradients, strict=True)
        return sum((getattr(self, name) * g).sum() for name, g in pairs if name != "head" or g.any())


def draw_gradients(generator, signals, passes):
    """Return the gradients of all replicas in one step, accumulated over several backward passes."""
    gradients = dict.fromkeys(SHAPES, 0)
    for _ in range(passes):
        for name, shape in SHAPES.items():
            values = signals[name] + torch.randn(REPLICAS, *shape, generator=generator)
            if name == "rare_rows":
                values *= torch.rand(REPLICAS, shape[0], 1, generator=generator) < 0.05
            if name == "head":
                values *= torch.rand(REPLICAS, 1, 1, generator=generator) < 0.3
            gradients[name] = gradients[name] + values / passes
    return list(gradients.values())


def clipped(gradients, is_mean):
    """Clip to a norm of 1: the mean gradient, as allreduce does, or that of each replica."""
    measured = [gradient.mean(0, keepdim=True) if is_mean else gradient for gradient in gradients]
    norms = torch.cat([gradient.flatten(1) for gradient in measured], dim=1).norm(dim=1)
    return [gradient / norms[:, None, None] for gradient in gradients]


def movements(seed, method):
    """Return how far each tensor of the mean model moves, and a description of the case."""
    draw = random.Random(seed)
    kind, options = draw_optimizer(draw)
    dtype = draw.choice([torch.float32, torch.float32, torch.float64, torch.bfloat16])
    passes = draw.choice([1, 3])
    # Only ranks detect clipping, which matters to SGD and to the ratio of the gradient to a coupled weight decay.
    clips = draw.random() < 0.5 and kind is not optim.SGD and (kind is optim.AdamW or not options["weight_decay"])
    generator = torch.Generator().manual_seed(seed)
    signals = {name: 0.3 * torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}
    # Each replica prefers another direction, as on non-IID data.
    signals["skewed"] = signals["skewed"] + torch.randn(REPLICAS, *SHAPES["skewed"], generator=generator)
    model = Model(dtype)
    before = {name: parameter.detach().double().clone() for name, parameter in model.named_parameters()}
    factory = partial(kind, **options)
    sim = Simulator(model, REPLICAS, factory, lambda f, *g: f(*g), chunk=1, uneven=True, **method)
    for _ in range(STEPS):
        gradients = draw_gradients(generator, signals, passes)
        if clips:
            gradients = clipped(gradients, is_mean=method is ALLREDUCE)
        sim.step(tuple(gradient.to(dtype) for gradient in gradients))
    moved = {name: values.double().mean(0) - before[name] for name, values in sim.stack.parameters.items()}
    return moved, f"{kind.__name__}({options}) in {dtype}, {passes} passes, clipping: {clips}"


def compare(found, expected, description):
    """Check the direction and the length of each tensor's movement."""
    # The gain is one number for a tensor, and so cannot match each coordinate. SGD needs none.
    is_exact = description.startswith("SGD") and "bfloat16" not in description
    for name in SHAPES:
        cosine = torch.cosine_similarity(found[name].flatten(), expected[name].flatten(), dim=0).item()
        length = (found[name].norm() / expected[name].norm()).item()
        assert cosine > (0.9999 if is_exact else 0.92), f"direction of {name} with {description}"
        assert length == pytest.approx(1, abs=1e-3 if is_exact else 0.2), f"length of {name} with {description}"


# Seeds 17 and 35 fail if the squares of rare gradients are rounded coarsely.
@pytest.mark.sampled(18, shift=17)
@pytest.mark.parametrize("seed", range(48))
def test_each_tensor_moves_as_with_allreduce(seed):
    expected, _ = movements(seed, ALLREDUCE)
    found, description = movements(seed, COMPLETE)
    compare(found, expected, description)


@cache
def distance(method, dtype):
    torch.manual_seed(0)
    model = nn.Linear(32, 32, bias=False).to(dtype)
    identity = torch.eye(32, dtype=dtype)
    factory = partial(optim.AdamW, lr=3e-4)
    sim = Simulator(
        model, 16, factory, lambda f, g: (f(identity) * g).sum(), **(ALLREDUCE if method == "allreduce" else COMPLETE)
    )
    signal = 0.3 * torch.randn(32, 32)
    for _ in range(100):
        sim.step(((signal + torch.randn(16, 32, 32)).to(dtype),))
    assert sim.optimizer.param_groups[0]["lr"] == 3e-4
    (state,) = sim.optimizer.state.values()
    # The mean square of a replica's gradient is 1.09. Only float32 has floors, which add to that.
    assert dtype == torch.float32 or state["exp_avg_sq"].float().mean() / (1 - 0.999**100) < 1.2
    return ((model.weight - sim.stack.averaged().weight).float() * signal.T).sum().item()


def test_bfloat16_weights_lose_no_more_of_their_small_steps_than_with_allreduce():
    found = distance("gossip", torch.bfloat16)
    assert distance("allreduce", torch.bfloat16) < found < 1.05 * distance("allreduce", torch.float32)


@pytest.mark.xfail(strict=True, reason="with a weak signal, gossip on a graph moves the model 1.16 times as far")
def test_small_steps_move_the_model_as_far_as_with_allreduce():
    assert distance("gossip", torch.float32) == pytest.approx(distance("allreduce", torch.float32), rel=0.05)


@pytest.mark.xfail(strict=True, reason="bfloat16 rounds small steps away: gossip gets 0.94 of the way")
def test_small_steps_move_bfloat16_weights_as_far_as_those_of_allreduce_in_float32():
    assert distance("gossip", torch.bfloat16) == pytest.approx(distance("allreduce", torch.float32), rel=0.05)
