"""What the gain, the second moments and the momentum correction have to know about the optimizers of PyTorch."""

from __future__ import annotations

import math
from collections.abc import Mapping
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
    "has_momentum",
    "has_second_moments",
    "has_tested_rule",
    "is_decoupled",
    "is_linear",
    "may_delay_second_moments",
    "normalizes",
    "orthogonalizes",
    "rectification",
    "second_moment_decay",
    "second_moments",
    "squared_value",
    "step_per_momentum",
]


def classes(*names: str) -> tuple[type, ...]:
    """Return those of the named optimizers that this version of PyTorch has."""
    return tuple(getattr(optim, name) for name in names if hasattr(optim, name))


ADAM = classes("Adam", "AdamW", "NAdam", "RAdam")
MUON = classes("Muon")
NORMALIZING = (*ADAM, *MUON, *classes("Adamax", "SparseAdam", "RMSprop", "Adagrad", "Adafactor"))
"""Their updates stay the same when all gradients are multiplied by a constant."""
LINEAR = classes("SGD", "ASGD")
"""The mean of their local updates is the update for the mean gradient."""
WITH_MOMENTUM = (*ADAM, optim.SGD, optim.RMSprop)
"""Their momentum can be corrected."""
WITH_SECOND_MOMENTS = (*ADAM, optim.RMSprop, optim.Adagrad, optim.Adafactor)
"""They divide by the root of a weighted sum of squared gradients."""
MIN_DELAYED_BETA = 0.8
"""With this much momentum, the step before a delayed second moment arrives is a small part of a gradient's effect."""
ALWAYS_DECOUPLED = (*MUON, *classes("AdamW", "Adafactor"))


def has_tested_rule(optimizer: optim.Optimizer) -> bool:
    """Return whether the default knows how to gossip with an optimizer, or `normalizes_gradients` tells it."""
    if hasattr(optimizer, "normalizes_gradients"):
        return True
    # The wrappers of these frameworks override `step`, but leave the update to the optimizer inside.
    packages = {kind.__module__.partition(".")[0] for kind in type(optimizer).__mro__}
    inner = getattr(optimizer, "optimizer", None)
    if packages & {"accelerate", "lightning", "lightning_fabric", "pytorch_lightning"} and inner is not None:
        return has_tested_rule(inner)
    # The denominators of Adamax and SparseAdam cannot be shared, so rare gradients would move the model too little.
    return isinstance(optimizer, WITH_SECOND_MOMENTS + MUON + LINEAR) and not has_custom_step(optimizer)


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


def orthogonalizes(optimizer: optim.Optimizer, parameter: Tensor) -> bool:
    """Return whether the update of a parameter has a fixed length, as with Muon; other optimizers can say so."""
    if hasattr(optimizer, "orthogonalizes"):
        return bool(optimizer.orthogonalizes(parameter))
    return parameter.dim() == 2 and isinstance(optimizer, MUON)


def epsilon(group: Mapping[str, Any]) -> float:
    """Return what a normalizing optimizer adds to the size of the gradient; smaller gradients are not normalized."""
    value = group.get("eps")
    return value if isinstance(value, float) else 0.0


def is_decoupled(optimizer: optim.Optimizer, group: Mapping[str, Any]) -> bool:
    """Return whether the weight decay of a group multiplies the parameters, instead of entering the gradient."""
    is_declared = not isinstance(optimizer, NORMALIZING)
    return group.get("decoupled_weight_decay", is_declared or isinstance(optimizer, ALWAYS_DECOUPLED))


def decay_factor(optimizer: optim.Optimizer, group: Mapping[str, Any]) -> float | Tensor | None:
    """Return what decoupled weight decay multiplies the parameters of a group by, or None if there is no such decay."""
    if not is_decoupled(optimizer, group) or not group.get("weight_decay"):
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
    return all(p.dtype is not torch.float16 for group in optimizer.param_groups for p in group["params"])


def may_delay_second_moments(optimizer: optim.Optimizer) -> bool:
    """Return whether one update may use the own square in place of the mean; AMSGrad would remember that square."""
    if not isinstance(optimizer, ADAM):
        return False
    return all(group["betas"][0] >= MIN_DELAYED_BETA and not group.get("amsgrad") for group in optimizer.param_groups)


def squared_value(optimizer: optim.Optimizer, group: Mapping[str, Any], parameter: Tensor, gradient: Tensor) -> Tensor:
    """Return the value whose square enters the denominator: the gradient, unless the optimizer centers it."""
    if not group.get("centered"):
        return gradient
    mean = optimizer.state.get(parameter, {}).get("grad_avg", 0.0)
    return (gradient - mean) * group["alpha"] ** 0.5


def second_moment_decay(optimizer: optim.Optimizer, group: Mapping[str, Any], parameter: Tensor) -> float:
    """Return the factor by which the next step multiplies a second moment, or 0 if there is none yet."""
    state = optimizer.state.get(parameter)
    if not state:
        return 0.0
    if isinstance(optimizer, ADAM):
        return float(group["betas"][1])
    if isinstance(optimizer, optim.Adafactor):
        return 1 - (float(state["step"]) + 1) ** group["beta2_decay"]
    return group["alpha"] if isinstance(optimizer, optim.RMSprop) else 1.0


def second_moments(
    optimizer: optim.Optimizer, group: Mapping[str, Any], parameter: Tensor, is_before_step: bool
) -> list[tuple[Tensor, float, int | None]]:
    """Return (v, w, dim) such that `v += w s` acts like adding s to the squares of the next or the last step.

    If `dim` is not None, v holds the means over that dimension.
    """
    state = optimizer.state.get(parameter)
    if not state:
        return []
    if isinstance(optimizer, optim.Adagrad):
        return [(state["sum"], 1.0, None)]
    decay = second_moment_decay(optimizer, group, parameter)
    weight = (1 - decay) / decay if is_before_step else 1 - decay
    if not isinstance(optimizer, optim.Adafactor):
        return [(state["exp_avg_sq" if isinstance(optimizer, ADAM) else "square_avg"], weight, None)]
    if not is_before_step:
        weight = float(state["step"]) ** group["beta2_decay"]
    if "variance" in state:
        return [(state["variance"], weight, None)]
    return [(state["row_var"], weight, -1), (state["col_var"], weight, -2)]


def rectification(group: Mapping[str, Any], step: float) -> float:
    """Return the factor of RAdam's normalized step, or 0 in the first steps, which RAdam does not normalize."""
    beta = float(group["betas"][1])
    limit = 2 / (1 - beta) - 1
    rho = limit - 2 * step * beta**step / (1 - beta**step)
    return ((rho - 4) * (rho - 2) * limit / ((limit - 4) * (limit - 2) * rho)) ** 0.5 if rho > 5 else 0.0


def step_per_momentum(
    optimizer: optim.Optimizer, group: Mapping[str, Any], state: Mapping[str, Any], step: float
) -> tuple[Tensor, Tensor | None, float] | None:
    """Return (m, v, c) such that a gradient which changed m by d has moved its parameter by `-lr c d / sqrt(v)`.

    Args:
        optimizer: has taken `step` steps of the parameter.
        group: the parameter's group.
        state: the parameter's state.
        step: is needed only for variants of Adam.

    Returns:
        None if the optimizer has no momentum of this form. v is None where it does not occur.
    """
    if isinstance(optimizer, (optim.SGD, optim.RMSprop)):
        momentum = state.get("momentum_buffer")
        scale = 1 + group["momentum"] if group.get("nesterov") else 1.0
        return None if momentum is None or momentum.is_sparse else (momentum, None, scale)
    if not isinstance(optimizer, ADAM) or not {"exp_avg", "exp_avg_sq", "step"} <= state.keys():
        return None
    momentum = state["exp_avg"]
    if momentum.is_complex() or not step:
        return None
    beta1, beta2 = map(float, group["betas"])
    scale = 1 / (1 - beta1**step)
    if isinstance(optimizer, optim.NAdam):
        scale = nadam_scale(beta1, group["momentum_decay"], step)
    elif isinstance(optimizer, optim.RAdam):
        if not rectification(group, step):
            # Later steps would divide another replica's momentum by this one's rounded second moment.
            return None
        scale *= rectification(group, step)
    squares = state["max_exp_avg_sq" if group.get("amsgrad") else "exp_avg_sq"]
    return momentum, squares, scale * (1 - beta2**step) ** 0.5


@lru_cache(maxsize=16)
def nadam_scale(beta: float, momentum_decay: float, step: float) -> float:
    """Return c for NAdam, which steps with the gradient as well as with the momentum."""

    def momentum_at(number: float) -> float:
        return beta * (1 - 0.5 * 0.96 ** (number * momentum_decay))

    # Each factor is near 1/2, so the product of more of them is zero for all purposes.
    product = math.prod(map(momentum_at, range(1, min(int(step), 64) + 1)))
    following = momentum_at(step + 1)
    return (1 - momentum_at(step)) / (1 - product) / (1 - beta) + following / (1 - product * following)
