"""A small regression problem, and the default algorithm on it with dense matrices and exact statistics."""

import math

import torch
from torch import nn

from hvd_gossip.compression import few_bits
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.mixing.packed_means import mean_of_packed_rows

SHAPES = ((4, 5), (4,), (2, 4), (2,))
"""No tensor has more values than are sampled, so the package's statistics are exact too."""
OPTIMIZERS = {
    "sgd": lambda parameters: torch.optim.SGD(parameters, lr=0.05, momentum=0.9),
    "adamw": lambda parameters: torch.optim.AdamW(parameters, lr=0.03, weight_decay=0.1),
}


def build_model(dtype=torch.float64):
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 2)).to(dtype)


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


def per_tensor(values):
    """Each value replaced by the mean of its tensor."""
    return torch.cat([part.mean().expand(len(part)) for part in values.split([math.prod(s) for s in SHAPES])])


def packed_squares(values, floor=None, limit=1.0):
    packed = torch.empty(len(values), math.ceil(values.shape[1] / 64) * few_bits.SQUARE_BYTES, dtype=torch.uint8)
    few_bits.pack_matrix_squares(values, packed, floor, limit)
    return packed


def mean_square(g):
    """The mean of the replicas' squared gradients, as it arrives in 4 bits. Each tensor has a block of its own."""
    parts = []
    for part in g.split([math.prod(shape) for shape in SHAPES], dim=1):
        (mean,) = mean_of_packed_rows(few_bits.PackedSquares(packed_squares(part)))
        parts.append(few_bits.unpack_squares(mean)[: part.shape[1]])
    return torch.cat(parts).double()


def mean_loss(x, step):
    model, losses = build_model(), []
    for point, inputs, targets in zip(x, *batch(step, len(x)), strict=True):
        nn.utils.vector_to_parameters(point, model.parameters())
        losses.append(loss(model, inputs, targets).item())
    return sum(losses) / len(losses)


def reference(name, nodes, steps, tolerance):
    """Return the parameters of all replicas and the group sizes of at most 48 steps, which are all measured."""
    n, cycle = len(nodes), GroupCycle(nodes)
    top = len(cycle.sizes) - 1
    x = flat(build_model()).repeat(n, 1)
    m, v = torch.zeros_like(x), torch.zeros_like(x)
    gain = 1.0
    local = mean = progress = scale = level = recent = 0
    measured, window, sizes = [], [], []
    for t in range(steps):
        used = level if t else top
        g = gradients(x, t)
        if name == "sgd":
            m = 0.9 * m + g
            step_size, decayed = 0.05, x
        else:
            factor = torch.as_tensor(gain).square().clamp(max=min(cycle.sizes[used], 16)) * (gain != 1)
            m_hat = m / (1 - 0.9 ** max(t, 1))
            sent = torch.maximum(g * g, factor * torch.minimum(m_hat * m_hat, v / (1 - 0.999 ** max(t, 1)))).sqrt()
            sent *= (sent * sent >= v / 32) | (gain == 1)
            m = 0.9 * m + 0.1 * g
            v = 0.999 * v + 0.001 * (mean_square(sent) if n > 1 else g * g)
            v = torch.maximum(v, 0.001 * g * g / n)
            # The first step still divides by the own gradient.
            root = (v / (1 - 0.999 ** (t + 1))).sqrt() if t else g.abs()
            step_size, decayed = 0.03 * gain / (1 - 0.9 ** (t + 1)) / root, x * (1 - 0.03 * 0.1)
        updated = decayed - step_size * m * (1 if name == "sgd" else root / (root + 1e-8))
        excess = float(((x - x.mean(0)) * g).sum()) / n / 2
        measured.append((used, g, excess, -float(g.mean(0) @ (updated - x).mean(0)), mean_loss(x, t)))

        x = torch.from_numpy(cycle(t, used).matrix().toarray()) @ updated
        sizes.append(cycle.sizes[used])
        if t:
            m = m + (1 if used == top else 0.85 - 1.1 / sizes[-1]) * (updated - x) / step_size
        if t < 2:
            continue

        then, g, excess, decrease, current = measured[t - 2]
        if name == "adamw":
            local = 0.99 * local + 0.01 * per_tensor(g.square().mean(0))
            mean = 0.99 * mean + 0.01 * per_tensor(g.mean(0).square())
            weight = 1 - 0.99 ** (t - 1)
            gain = (((local / weight).sqrt() + 1e-8) / ((mean / weight).sqrt() + 1e-8)).pow(1.25).clamp(1, n**0.5)
        progress = 0.995 * progress + decrease
        scale = max(scale, abs(progress))
        limit = tolerance * min(1, scale / 3)
        if name == "adamw":
            recent = 0.8 * recent + 0.2 * current if recent else current
            limit = min(limit, tolerance * (recent / 1.5) ** 1.5)
        window += [excess] * (then == level)
        total = max(sum(window), -4 * sum(window))
        if then == level and (len(window) == 4 or total > 4 * limit):
            ratio, window = total / len(window) / limit, []
            if ratio > 1:
                needed = 1 + ratio * (cycle.sizes[level] - 1)
                level = next((up for up, size in enumerate(cycle.sizes) if size >= needed), top)
            elif ratio < 0.5:
                level = max(0, level - 1)
    return x, sizes
