"""Float32 copies of 16-bit parameters, which are averaged in their place.

With Kahan summation or stochastic rounding, small updates move a 16-bit value on one rank at a time. The mean then lies
between two 16-bit values, and rounding it to the nearest one would take most of these moves back.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from hvd_gossip.mixing.flat_buffers import FlatGradients, FlatParameters, write_gradients
from hvd_gossip.mixing.layout import Slot, kind_of

__all__ = ["WideParameters", "is_narrow"]

Pairs = Sequence[tuple[Tensor, Tensor]]
"""16-bit parameters, each with its float32 copy."""


def is_narrow(parameter: Tensor) -> bool:
    """Return whether a parameter has 16 bits."""
    return parameter.dtype in (torch.bfloat16, torch.float16)


def describe(parameters: Iterable[Tensor]) -> list[tuple[int, object]]:
    return [(id(parameter), kind_of(parameter)) for parameter in parameters]


class WideParameters(FlatParameters):
    """Flat buffers that hold a float32 copy in place of each 16-bit parameter, which is that copy rounded.

    Args:
        parameters: what the optimizer updates.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        members = [p.detach().float() if is_narrow(p) else p for p in parameters]
        self._pairs = [(p, member) for p, member in zip(parameters, members, strict=True) if member is not p]
        self._description = describe(parameters)
        super().__init__(members, keeps_aliases=True)

    def gather(self) -> None:
        """Let the buffers hold all parameters; a value that the script has written replaces its copy."""
        for parameter, copy in self._intact_pairs():
            is_kept = parameter.data == copy.to(parameter.dtype)
            copy.copy_(torch.where(is_kept, copy, parameter.data))
        super().gather()

    def gather_update(self) -> None:
        """Let the buffers hold all parameters after the optimizer's step, whose update is added to the copies."""
        for parameter, copy in self._intact_pairs():
            copy.add_(parameter.data.float() - copy.to(parameter.dtype))
        super().gather()

    def scatter(self) -> None:
        super().scatter()
        for parameter, copy in self._intact_pairs():
            parameter.data.copy_(copy)

    def _intact_pairs(self) -> Pairs:
        """Return the pairs whose parameter the script has not converted or moved."""
        narrow = [(p, copy) for p, copy in self._pairs if is_narrow(p)]
        return [(p, copy) for p, copy in narrow if p.shape == copy.shape and p.device == copy.device]

    def saved_copies(self) -> list[Tensor]:
        """Return the values of the copies, for a checkpoint."""
        return [copy.clone() for _, copy in self._pairs]

    def restore_copies(self, saved: Sequence[Tensor]) -> None:
        """Give the copies saved values; `gather` replaces those that do not round to their parameters."""
        for (_, copy), values in zip(self._pairs, saved, strict=False):
            if copy.shape == values.shape:
                copy.copy_(values)

    def slots_of(self, tensors: Iterable[Tensor]) -> list[Slot]:
        tensors = [tensor for tensor in tensors if tensor.layout == torch.strided]
        addresses = set(map(Tensor.data_ptr, tensors))
        copies = [copy for parameter, copy in self._pairs if parameter.data_ptr() in addresses]
        return super().slots_of([*tensors, *copies])

    def has_room_for(self, parameters: Sequence[Tensor]) -> bool:
        return describe(parameters) == self._description

    def build_gradients(self) -> FlatGradients:
        return WideGradients(self.parameters, self._pairs)


class WideGradients(FlatGradients):
    """The gradients of `WideParameters`, in buffers like theirs."""

    def __init__(self, members: Sequence[Tensor], pairs: Pairs) -> None:
        super().__init__(members)
        self._pairs = pairs

    def gather(self) -> list[Tensor]:
        for parameter, copy in self._pairs:
            copy.grad = None if parameter.grad is None else parameter.grad.float()
        return super().gather()

    def scatter(self, shared: bool = True) -> None:
        super().scatter(shared)
        for parameter, copy in self._pairs:
            write_gradients([parameter], [copy.grad])
