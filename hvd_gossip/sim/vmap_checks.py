"""Two ways to notice that a model computes something else under `torch.func.vmap` than on a rank."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from hvd_gossip.utils.torch_internals import hides_gradient

__all__ = ["AutogradWatch", "DtypeWatch", "Results", "find_difference", "trial_point"]

QUESTIONS = {getattr(Tensor, name).__get__: name for name in ("requires_grad", "grad_fn", "is_leaf")}
QUESTIONS[Tensor.register_hook] = "register_hook"
"""Under `vmap`, these treat a tensor as if it had no gradient."""
SPREAD = 0.1
"""The parameters of a trial are this much larger than the replica's at most, or this large instead of zero."""
NUDGE = 2.0**-15
"""A relative change of the parameters after which sums in float32 round differently."""
NUDGES = 8
"""A scalar may round in the same way several times by chance."""
MARGIN = 8
"""A difference counts as rounding up to this multiple of what a nudge changes."""

Results = dict[str, Tensor]
"""The loss, the gradients and the buffers after a pass, by description."""


class AutogradWatch(TorchFunctionMode):
    """Notes whether code gets a wrong answer about a tensor's gradient under `vmap`.

    Code behind `if hidden.requires_grad` never runs there, and neither do the backward hooks of modules. A comparison
    would find that only in the steps in which this code has an effect.

    Attributes:
        question: the attribute that has given a wrong answer, or None.
    """

    question: str | None = None

    def __torch_function__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        if function in QUESTIONS and hides_gradient(arguments[0]):
            self.question = QUESTIONS[function]
        return function(*arguments, **(options or {}))


class DtypeWatch(TorchFunctionMode):
    """Collects the dtypes in which a model computes, which tell how coarse its rounding is."""

    def __init__(self) -> None:
        super().__init__()
        self.dtypes: set[torch.dtype] = set()

    def __torch_function__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        result = function(*arguments, **(options or {}))
        if isinstance(result, Tensor):
            self.dtypes.add(result.dtype)
        return result


def trial_point(parameters: Mapping[str, Tensor], nudge: int, dtypes: set[torch.dtype]) -> dict[str, Tensor]:
    """Return parameters near the given ones, but without zeros, which would hide the gradients of earlier layers.

    Args:
        parameters: those of one replica.
        nudge: 0 for the point itself. Otherwise, the number of a small change. Two in a row have opposite signs, so
            that one of them crosses any kink, such as that of ReLU, that rounding can cross.
        dtypes: those in which the model computes.
    """
    # A GPU may compute in TF32, which is as precise as float16.
    if not all(value.is_cpu for value in parameters.values()):
        dtypes = dtypes | {torch.float16}
    size = max([NUDGE, *(torch.finfo(dtype).eps / 4 for dtype in dtypes if dtype.is_floating_point)])
    spread = torch.Generator().manual_seed(0)
    direction = torch.Generator().manual_seed((nudge + 1) // 2)
    point = {}
    for name, value in parameters.items():
        change = SPREAD * torch.rand(value.shape, generator=spread, device="cpu").to(value.device)
        moved = torch.where(value == 0, change, value * (1 + change))
        if nudge:
            change = 2 * torch.rand(value.shape, generator=direction, device="cpu").to(value.device) - 1
            moved *= 1 + (-1) ** nudge * size * change
        point[name] = torch.empty_like(value).copy_(moved)
    return point


def find_difference(compute: Callable[[int], tuple[Results, Results]]) -> str | None:
    """Return a result in which two ways of computing differ by more than rounding, or None.

    No fixed tolerance would do. The gradient of a bias before BatchNorm is nothing but rounding errors, while an
    equally small one may matter to Adam. So each tensor's tolerance is what a nudge of the parameters changes in it.

    Args:
        compute: returns the results of both ways, given the `nudge` of `trial_point`.
    """
    first, second = compute(0)
    if missing := first.keys() ^ second.keys():
        return min(missing)
    gaps = {name: distance(first[name], second[name]) for name in first}
    suspects = [name for name, gap in gaps.items() if gap > least_tolerance(second[name])]
    # The other tensors would take as much memory as the model.
    first = {name: first[name] for name in suspects}
    second = {name: second[name] for name in suspects}
    for nudge in range(1, NUDGES + 1):
        if not suspects:
            return None
        noise = changes((first, second), compute(nudge))
        suspects = [name for name in suspects if gaps[name] > MARGIN * noise[name]]
    return next(iter(suspects), None)


def least_tolerance(result: Tensor) -> float:
    """Return the difference that needs no explanation, such as the last two bits of a loss in bfloat16."""
    last_bit = torch.finfo(result.dtype).eps if result.is_floating_point() else 0.0
    return max(NUDGE, 4 * last_bit) * distance(result)


def changes(old: tuple[Results, Results], new: tuple[Results, Results]) -> dict[str, float]:
    """Return how far each old result has moved, summed over both ways of computing it."""
    return {name: distance(old[0][name], new[0][name]) + distance(old[1][name], new[1][name]) for name in old[0]}


def distance(first: Tensor, second: Tensor | None = None) -> float:
    """Return the Euclidean distance of a tensor from another one, or from zero. Only finite values count."""
    dtype = torch.promote_types(first.dtype, torch.float32)
    difference = first.to_dense().to(dtype).nan_to_num(0, 0, 0)
    if second is not None:
        difference -= second.to_dense().to(dtype).nan_to_num(0, 0, 0)
    return float(torch.linalg.vector_norm(difference))
