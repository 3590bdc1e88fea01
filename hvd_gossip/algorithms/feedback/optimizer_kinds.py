"""What the gain, the second moments and the momentum correction have to know about the optimizers of PyTorch."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor, optim

from hvd_gossip.algorithms.kept_weights import has_custom_step

__all__ = [
    "WITH_MOMENTUM",
    "coupled_decay",
    "decay_factor",
    "epsilon",
    "has_decoupled_decay",
    "has_momentum",
    "has_second_moments",
    "is_decoupled",
    "is_linear",
    "may_delay_second_moments",
    "normalizes",
    "orthogonalizes",
    "rectification",
    "second_moment_decay",
    "second_moment_names",
    "second_moment_weight",
    "step_per_momentum",
    "steps_once",
]

ADAM = (optim.Adam, optim.AdamW, optim.NAdam, optim.RAdam)
LINEAR = (optim.SGD, optim.ASGD)
"""The mean of their local updates is the update for the mean gradient."""
WITH_MOMENTUM = (*ADAM, optim.SGD, optim.RMSprop)
"""Their momentum can be corrected."""
WITH_SECOND_MOMENTS = (*ADAM, optim.RMSprop, optim.Adagrad, optim.Adafactor)
"""They divide by the root of a weighted sum of squared gradients."""
NORMALIZING = (*WITH_SECOND_MOMENTS, optim.Muon, optim.Adadelta, optim.Adamax, optim.SparseAdam)
"""Their updates stay the same when all gradients are multiplied by a constant."""
MIN_DELAYED_BETA = 0.8
"""With this much momentum, the step before a delayed second moment arrives is a small part of a gradient's effect."""
ALWAYS_DECOUPLED = (optim.Muon, optim.AdamW, optim.Adafactor)


def steps_once(optimizer: optim.Optimizer) -> bool:
    """Return whether an optimizer is known to need one gradient per step, or has declared `normalizes_gradients`."""
    if hasattr(optimizer, "normalizes_gradients"):
        return True
    # The wrappers of these frameworks override `step`, but leave the update to the optimizer inside.
    packages = {kind.__module__.partition(".")[0] for kind in type(optimizer).__mro__}
    inner = getattr(optimizer, "optimizer", None)
    if packages & {"accelerate", "lightning", "lightning_fabric", "pytorch_lightning"} and inner is not None:
        return steps_once(inner)
    return not (has_custom_step(optimizer) or isinstance(optimizer, optim.LBFGS))


def normalizes(optimizer: optim.Optimizer) -> bool:
    """Return whether an optimizer divides the gradient by its size; others can say so by `normalizes_gradients`."""
    return bool(getattr(optimizer, "normalizes_gradients", isinstance(optimizer, NORMALIZING)))


def is_linear(optimizer: optim.Optimizer) -> bool:
    """Return whether the update of an optimizer is proportional to the gradient."""
    return not normalizes(optimizer) and (isinstance(optimizer, LINEAR) or hasattr(optimizer, "normalizes_gradients"))


def has_momentum(optimizer: optim.Optimizer) -> bool:
    """Return whether any parameter group of an optimizer has a momentum that can be corrected."""
    if isinstance(optimizer, ADAM):
        return any(group["betas"][0] > 0 for group in optimizer.param_groups)
    return isinstance(optimizer, WITH_MOMENTUM) and any(group["momentum"] > 0 for group in optimizer.param_groups)


def orthogonalizes(optimizer: optim.Optimizer, parameters: Sequence[Tensor]) -> list[bool]:
    """Return whether the update of each parameter has a fixed length, as with Muon. Other optimizers can say so."""
    if hasattr(optimizer, "orthogonalizes"):
        return list(map(bool, map(optimizer.orthogonalizes, parameters)))
    is_muon = isinstance(optimizer, optim.Muon)
    return [is_muon and parameter.ndim == 2 for parameter in parameters]


def epsilon(group: Mapping[str, Any]) -> float:
    """Return what a normalizing optimizer adds to the size of the gradient; smaller gradients are not normalized."""
    value = group.get("eps")
    return value if isinstance(value, float) else 0.0


def is_decoupled(optimizer: optim.Optimizer, group: Mapping[str, Any]) -> bool:
    """Return whether the weight decay of a group multiplies the parameters, instead of entering the gradient."""
    is_declared = not isinstance(optimizer, NORMALIZING)
    return group.get("decoupled_weight_decay", is_declared or isinstance(optimizer, ALWAYS_DECOUPLED))


def has_decoupled_decay(optimizer: optim.Optimizer, group: Mapping[str, Any]) -> bool:
    """Return whether a group has a weight decay that multiplies the parameters."""
    return bool(group.get("weight_decay")) and is_decoupled(optimizer, group)


def decay_factor(optimizer: optim.Optimizer, group: Mapping[str, Any]) -> float | Tensor | None:
    """Return what decoupled weight decay multiplies the parameters of a group by, or None if no factor is known."""
    if not has_decoupled_decay(optimizer, group) or group.get("lr") is None:
        return None
    return 1 - group["lr"] * group["weight_decay"]


def coupled_decay(optimizer: optim.Optimizer, group: Mapping[str, Any]) -> float:
    """Return the multiple of the parameters that an optimizer adds to the gradient before it normalizes the sum."""
    decay = group.get("weight_decay")
    return decay if decay and normalizes(optimizer) and not is_decoupled(optimizer, group) else 0.0


def has_second_moments(optimizer: optim.Optimizer) -> bool:
    """Return whether the second moments of an optimizer can be shared. A custom step may square something else."""
    if not (isinstance(optimizer, WITH_SECOND_MOMENTS) and normalizes(optimizer)) or has_custom_step(optimizer):
        return False
    # In float16, squares underflow, and subtracting one could leave a negative second moment.
    return torch.float16 not in [p.dtype for group in optimizer.param_groups for p in group["params"]]


def may_delay_second_moments(optimizer: optim.Optimizer) -> bool:
    """Return whether one update may use the own square in place of the mean; AMSGrad would remember that square."""
    if not isinstance(optimizer, ADAM):
        return False
    return all(group["betas"][0] >= MIN_DELAYED_BETA and not group.get("amsgrad") for group in optimizer.param_groups)


def second_moment_decay(optimizer: optim.Optimizer, group: Mapping[str, Any], step: float) -> float:
    """Return the factor by which the next step multiplies a second moment. Only Adafactor's depends on `step`."""
    if isinstance(optimizer, ADAM):
        return float(group["betas"][1])
    if isinstance(optimizer, optim.Adafactor):
        return 1 - (step + 1) ** group["beta2_decay"]
    return group["alpha"] if isinstance(optimizer, optim.RMSprop) else 1.0


def second_moment_weight(
    optimizer: optim.Optimizer, group: Mapping[str, Any], step: float, is_before_step: bool
) -> float:
    """Return w such that `v += w s` acts like adding s to the squares of the next or the last step, or else 0."""
    if isinstance(optimizer, optim.Adagrad):
        return 1.0
    decay = second_moment_decay(optimizer, group, step)
    if is_before_step:
        return (1 - decay) / decay if decay > 0 else 0.0
    if isinstance(optimizer, optim.Adafactor):
        return step ** group["beta2_decay"] if step else 0.0
    return 1 - decay


def second_moment_names(optimizer: optim.Optimizer) -> dict[str, int | None]:
    """Return the state's keys of the second moments, each with the dimension over which it holds means, or None."""
    if isinstance(optimizer, optim.Adafactor):
        return {"variance": None, "row_var": -1, "col_var": -2}
    if isinstance(optimizer, optim.Adagrad):
        return {"sum": None}
    return {"exp_avg_sq" if isinstance(optimizer, ADAM) else "square_avg": None}


def rectification(group: Mapping[str, Any], step: float) -> float:
    """Return the factor of RAdam's normalized step, or 0 in the first steps, which RAdam does not normalize."""
    beta = float(group["betas"][1])
    limit = 2 / (1 - beta) - 1
    rho = limit - 2 * step * beta**step / (1 - beta**step)
    return ((rho - 4) * (rho - 2) * limit / ((limit - 4) * (limit - 2) * rho)) ** 0.5 if rho > 5 else 0.0


def step_per_momentum(optimizer: optim.Optimizer, group: Mapping[str, Any], step: float) -> float:
    """Return c such that a gradient which changed the momentum by d has moved its parameter by `-lr c d / sqrt(v)`.

    Args:
        optimizer: One of `WITH_MOMENTUM`. The second moment v occurs only for variants of Adam.
        group: The parameter's group.
        step: The number of steps that the optimizer has taken for the parameter.

    Returns:
        Zero if the momentum cannot be corrected yet.
    """
    if not isinstance(optimizer, ADAM):
        return 1 + group["momentum"] if group.get("nesterov") else 1.0
    if not step:
        return 0.0
    beta1, beta2 = map(float, group["betas"])
    scale = 1 / (1 - beta1**step)
    if isinstance(optimizer, optim.NAdam):
        scale = nadam_scale(beta1, group["momentum_decay"], step)
    elif isinstance(optimizer, optim.RAdam):
        # This is zero in the first steps. Later steps would otherwise divide another replica's momentum by this
        # replica's rounded second moment.
        scale *= rectification(group, step)
    return scale * (1 - beta2**step) ** 0.5


@lru_cache(maxsize=16)
def nadam_scale(beta: float, momentum_decay: float, step: float) -> float:
    """Return c for NAdam, which steps with the gradient as well as with the momentum."""

    def momentum_at(number: float) -> float:
        return beta * (1 - 0.5 * 0.96 ** (number * momentum_decay))

    # Each factor is near 1/2, so the product of more of them is zero for all purposes.
    product = math.prod(map(momentum_at, range(1, min(int(step), 64) + 1)))
    following = momentum_at(step + 1)
    return (1 - momentum_at(step)) / (1 - product) / (1 - beta) + following / (1 - product * following)
