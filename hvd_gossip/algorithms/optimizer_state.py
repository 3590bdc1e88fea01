"""The state of a torch optimizer, such as momentum and Adam's moments, and which of it is averaged over replicas."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.mixing.dtypes import is_inexact

__all__ = ["ReplicaMean", "StateTensors", "has_standard_form", "is_averaged", "state_tensors"]

STEP_COUNTER = "step"
"""An entry that is no state of a value; for a parameter without dimensions it has the parameter's shape."""
STEP_FUNCTIONS = ("mu_product", "eta", "mu")
"""Scalars that NAdam and ASGD compute from the step count."""
FACTORED_MOMENTS = ("row_var", "col_var", "exp_avg_sq_row", "exp_avg_sq_col")
"""Adafactor's row and column means of the second moment, by their names in PyTorch and in Transformers."""


class StateTensors(NamedTuple):
    """Tensors of an optimizer's state.

    Attributes:
        buffers: the tensors, parameter by parameter.
        key: a number that is the same where parameters, names and shapes are.
    """

    buffers: Sequence[Tensor] = ()
    key: int = 0


def state_tensors(optimizer: torch.optim.Optimizer, parameters: Sequence[Tensor]) -> StateTensors:
    """Return the floating-point tensors of the state that have the shape of their parameter.

    Before the first step of most optimizers there are none. Counters, and matrices such as those of Shampoo, are left
    out.

    Example:
        >>> x = torch.nn.Parameter(torch.zeros(3))
        >>> optimizer = torch.optim.Adam([x])
        >>> x.sum().backward(); optimizer.step()
        >>> [tuple(tensor.shape) for tensor in state_tensors(optimizer, [x]).buffers]
        [(3,), (3,)]
    """
    buffers, descriptions = [], []
    for index, parameter in enumerate(parameters):
        for name, value in sorted(optimizer.state.get(parameter, {}).items()):
            if isinstance(value, Tensor) and is_elementwise(name, value, parameter.shape):
                buffers.append(value)
                descriptions.append((index, name, tuple(value.shape), str(value.dtype)))
    return StateTensors(buffers, zlib.crc32(repr(descriptions).encode()))


def has_standard_form(state_dict: Mapping[str, Any]) -> bool:
    """Return whether a state dict has PyTorch's entries. An optimizer that combines others may have its own."""
    return "state" in state_dict and "param_groups" in state_dict


def is_elementwise(name: str, value: Tensor, shape: torch.Size) -> bool:
    """Return whether a state tensor holds one number for each number of a parameter with this shape."""
    return name != STEP_COUNTER and is_inexact(value) and value.layout == torch.strided and value.shape == shape


def is_averaged(name: str, value: Tensor, shape: torch.Size) -> bool:
    """Return whether a replica that starts from the mean of others gets the mean of this entry of a parameter's state.

    Moments are averaged over the replicas that have them. Any other entry comes from the first replica that has it: a
    step count has to stay whole and to match what is computed from it, and the mean of preconditioners, such as
    orthogonal bases, need not be one.

    Example:
        >>> shape = torch.Size([3, 2])
        >>> is_averaged("row_var", torch.ones(3, 1), shape), is_averaged("left", torch.eye(3), shape)
        (True, False)
    """
    if name in STEP_FUNCTIONS and value.dim() == 0:
        return False
    return name in FACTORED_MOMENTS or is_elementwise(name, value, shape)


class ReplicaMean:
    """The mean of a tensor over replicas, which are added one at a time.

    Args:
        like: has the shape, the dtype and the device of the mean.

    Attributes:
        total: the sum so far, in double precision. Ranks that share the work add up their totals in place.
    """

    def __init__(self, like: Tensor) -> None:
        self.total = torch.zeros_like(like, dtype=torch.promote_types(like.dtype, torch.float64))
        self._dtype = like.dtype
        self._count = 0

    def add(self, value: Tensor) -> None:
        """Add the tensor of one replica."""
        self.total.add_(value)
        self._count += 1

    def result(self, count: int | None = None) -> Tensor:
        """Return the mean. `count` is the number of replicas in the total, if other ranks have added some."""
        return (self.total / (count or self._count)).to(self._dtype)
