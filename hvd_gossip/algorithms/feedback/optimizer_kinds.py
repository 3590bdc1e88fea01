"""What the gain and the momentum correction have to know about the optimizers of PyTorch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, optim

from hvd_gossip.algorithms.kept_weights import has_custom_step

__all__ = [
    "WITH_MOMENTUM",
    "decay_factor",
    "epsilon",
    "has_tested_rule",
    "is_linear",
    "normalizes",
    "orthogonalizes",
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
    return isinstance(optimizer, NORMALIZING + LINEAR) and not has_custom_step(optimizer)


def normalizes(optimizer: optim.Optimizer) -> bool:
    """Return whether an optimizer divides the gradient by its size; others can say so by `normalizes_gradients`."""
    return bool(getattr(optimizer, "normalizes_gradients", isinstance(optimizer, NORMALIZING)))


def is_linear(optimizer: optim.Optimizer) -> bool:
    """Return whether the update of an optimizer is proportional to the gradient."""
    return not normalizes(optimizer) and (isinstance(optimizer, LINEAR) or hasattr(optimizer, "normalizes_gradients"))


def orthogonalizes(optimizer: optim.Optimizer, parameter: Tensor) -> bool:
    """Return whether the update of a parameter has a fixed length, as with Muon; other optimizers can say so."""
    if hasattr(optimizer, "orthogonalizes"):
        return bool(optimizer.orthogonalizes(parameter))
    return parameter.dim() == 2 and isinstance(optimizer, MUON)


def epsilon(group: Mapping[str, Any]) -> float:
    """Return what a normalizing optimizer adds to the size of the gradient; smaller gradients are not normalized."""
    value = group.get("eps")
    return value if isinstance(value, float) else 0.0


def decay_factor(optimizer: optim.Optimizer, group: Mapping[str, Any]) -> float | Tensor | None:
    """Return what decoupled weight decay multiplies the parameters of a group by, or None if there is no such decay."""
    is_declared = not isinstance(optimizer, NORMALIZING)
    is_decoupled = group.get("decoupled_weight_decay", is_declared or isinstance(optimizer, ALWAYS_DECOUPLED))
    if not is_decoupled or not group.get("weight_decay"):
        return None
    return 1 - group["lr"] * group["weight_decay"]


def step_per_momentum(
    optimizer: optim.Optimizer, group: Mapping[str, Any], state: Mapping[str, Any]
) -> tuple[Tensor, Tensor | None, float] | None:
    """Return (m, v, c) such that a parameter moves by `-lr c m / sqrt(v)`; v is None where it does not occur.

    Returns:
        None if the optimizer has no momentum of this form.
    """
    if isinstance(optimizer, (optim.SGD, optim.RMSprop)):
        momentum = state.get("momentum_buffer")
        return None if momentum is None or momentum.is_sparse else (momentum, None, 1.0)
    if not isinstance(optimizer, ADAM) or not {"exp_avg", "exp_avg_sq", "step"} <= state.keys():
        return None
    if state["exp_avg"].is_complex():
        return None
    step = state["step"]
    if isinstance(step, Tensor) and not step.is_cpu:
        # Reading the count would wait for the GPU. Without the bias correction, early corrections are weaker.
        return state["exp_avg"], state["exp_avg_sq"], 1.0
    first, second = (1 - float(beta) ** float(step) for beta in group["betas"])
    return state["exp_avg"], state["exp_avg_sq"], second**0.5 / first
