"""A small regression problem, and gossip on it as its equations say."""

import copy
import math

import torch
from torch import nn

from hvd_gossip.compression import few_bits

OPTIMIZERS = {
    "sgd": lambda parameters: torch.optim.SGD(parameters, lr=0.05, momentum=0.9),
    "adamw": lambda parameters: torch.optim.AdamW(parameters, lr=0.03, weight_decay=0.1),
}


def build_model(dtype=torch.float64, width=4):
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(5, width), nn.Tanh(), nn.Linear(width, 2)).to(dtype)


def batch(step, n, dtype=torch.float64):
    """Inputs and noisy targets of all replicas."""
    generator = torch.Generator().manual_seed(step)
    inputs = torch.randn(n, 3, 5, generator=generator, dtype=torch.float64)
    noise = torch.randn(n, 3, 2, generator=generator, dtype=torch.float64)
    return inputs.to(dtype), (inputs[..., :2].sin() + 0.5 * noise).to(dtype)


def loss(model, inputs, targets):
    return (model(inputs) - targets).square().mean()


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().clone()


def gradients(x, step):
    model, rows = build_model(), []
    for point, inputs, targets in zip(x, *batch(step, len(x)), strict=True):
        nn.utils.vector_to_parameters(point, model.parameters())
        parts = torch.autograd.grad(loss(model, inputs, targets), list(model.parameters()))
        rows.append(torch.cat([part.flatten() for part in parts]))
    return torch.stack(rows)


def packed_squares(values, floor=None, limit=1.0):
    packed = torch.empty(len(values), math.ceil(values.shape[1] / 64) * few_bits.SQUARE_BYTES, dtype=torch.uint8)
    few_bits.pack_matrix_squares(values, packed, floor, limit)
    return packed


def take_step(model, optimizer, gradient):
    parameters = list(model.parameters())
    for parameter, part in zip(parameters, gradient.split([p.numel() for p in parameters]), strict=True):
        parameter.grad = part.view_as(parameter).clone()
    optimizer.step()


def gossip_reference(create_optimizer, n, are_late, clip=math.inf, rate=None):
    """Return the replicas and the common model after steps of which some are late. `rate` gives a learning rate."""
    model = build_model()
    optimizer = create_optimizer(model.parameters())
    replicas = flat(model).repeat(n, 1)
    factor = 1.0
    usual = [clip] * n
    for step, is_late in enumerate(are_late):
        if rate:
            optimizer.param_groups[0]["lr"] = rate(step)
        own = gradients(replicas, step)
        for rank in range(n if is_late else 0):
            ahead = copy.deepcopy((model, optimizer))
            norm = min(factor * own[rank].norm().item(), max(clip, 3 * usual[rank]))
            usual[rank] = 0.8 * usual[rank] + 0.2 * norm
            take_step(*ahead, norm / own[rank].norm() * own[rank])
            replicas[rank] = flat(ahead[0])
        factor = min(1.0, clip / (own.mean(0).norm().item() + 1e-6))
        take_step(model, optimizer, factor * own.mean(0))
        if not is_late:
            replicas[:] = flat(model)
    return replicas, flat(model)
