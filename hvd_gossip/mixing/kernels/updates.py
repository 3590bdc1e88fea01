"""Elementwise changes of parameters, such as gossip's gain and momentum correction, and a search for writes.

A value that has not changed contributes a difference of exactly zero, even if it is infinite, as masked logits are.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from hvd_gossip.mixing.kernels.segments import BLOCK, Kernels, Segment, count_blocks, pieces
from hvd_gossip.utils import accelerator

__all__ = ["Correction", "Update", "correct_momenta", "elementwise", "lerp", "scale_updates", "subtract", "sum_blocks"]

KNEE = 0x44800000
"""The bits of 1024. Larger magnitudes count by their logarithm, so that they do not swamp the sum of their block."""
SIGNS = 0x2545F4914F6CDD1D


class Update(NamedTuple):
    """A parameter after the optimizer's step, its copy from before the step, and the gain for their difference."""

    parameter: Tensor
    copy: Tensor
    gain: float


class Correction(NamedTuple):
    """`m <- m + factor sqrt(v) (before - x)`, due when the average of the parameter x has arrived."""

    parameter: Tensor
    before: Tensor
    momentum: Tensor
    squares: Tensor | None
    factor: float


def subtract(first: Tensor, second: Tensor, out: Tensor | None = None) -> Tensor:
    """Return `first - second`, with zeros where both have the same infinite value."""
    is_same = first == second
    return torch.sub(first, second, out=out).masked_fill_(is_same, 0)


def lerp(start: Tensor, end: Tensor, weight: float | Tensor, out: Tensor | None = None) -> Tensor:
    """Return `torch.lerp`, except that equal infinite values stay as they are."""
    out = torch.empty_like(start) if out is None else out
    if (
        KERNELS.triton(out.device)
        and not isinstance(weight, Tensor)
        and (segment := elementwise([out, start, end], weight))
    ):
        KERNELS.run("lerp", [segment])
        return out
    return torch.where(start == end, start, torch.lerp(start, end, weight), out=out)


def scale_updates(updates: Iterable[Update], decay: float | Tensor) -> None:
    """Multiply what a step has done besides its weight decay by the gains, and leave the results in the copies too."""
    segments = []
    for parameter, copy, gain in updates:
        if isinstance(decay, Tensor):
            # Reading a learning rate that is a tensor would wait for the GPU.
            copy.mul_(decay)
        if segment := elementwise([parameter, copy], gain - 1):
            segments.append(segment)
            continue
        before = copy if isinstance(decay, Tensor) else copy.mul_(decay)
        copy.copy_(parameter.add_(subtract(parameter, before, out=copy), alpha=gain - 1))
    KERNELS.run("scale_updates", segments, 1.0 if isinstance(decay, Tensor) else float(decay))


def correct_momenta(corrections: Iterable[Correction]) -> None:
    """Apply corrections. Their copies hold undefined values afterwards."""
    segments = []
    for parameter, before, momentum, squares, factor in corrections:
        if segment := elementwise([momentum, before, parameter, squares], factor):
            segments.append(segment)
        elif squares is None:
            momentum.add_(subtract(before, parameter, out=before), alpha=factor)
        else:
            momentum.addcmul_(subtract(before, parameter, out=before), squares.sqrt(), value=factor)
    KERNELS.run("correct_momenta", segments)


def elementwise(tensors: Sequence[Tensor | None], factor: float) -> Segment | None:
    """Return tensors of one shape as a segment, or None if the kernels cannot handle them."""
    first, *others = present = [tensor for tensor in tensors if tensor is not None]
    kind = (first.dtype, first.device, first.shape)
    if not KERNELS.supports(first) or any((t.dtype, t.device, t.shape) != kind for t in others):
        return None
    if all(tensor.is_contiguous() for tensor in present):
        return Segment(tensors, first.numel(), 1, factor)
    if first.dim() == 4 and all(tensor.is_contiguous(memory_format=torch.channels_last) for tensor in present):
        return Segment(tensors, first.numel(), 1, factor)
    # The simulator stacks the parameters of its replicas, which lie apart.
    if all(tensor[0].is_contiguous() for tensor in present):
        rows = [None if tensor is None else tensor.view(len(first), -1) for tensor in tensors]
        return Segment(rows, first[0].numel(), len(first), factor)
    if first.dim() == 5 and all(tensor[0].is_contiguous(memory_format=torch.channels_last) for tensor in present):
        return elementwise([None if tensor is None else tensor.movedim(2, -1) for tensor in tensors], factor)
    return None


def sum_blocks(values: Tensor) -> Tensor:
    """Return a sum with mixed signs for each block of a real vector, or of each row of a matrix.

    A change of any value changes its sum by about as much. Only a NaN makes the sum NaN.
    """
    length = values.shape[-1]
    sums = values.new_empty(*values.shape[:-1], count_blocks(length), dtype=torch.float32)
    rows = values.numel() // max(1, length)
    for at, place in [(slice(None), slice(None))] if KERNELS.supports(values) else pieces(length, 1):
        part = values[..., at] if KERNELS.supports(values) else values[..., at].float()
        if KERNELS.supports(part):
            KERNELS.run("sum_blocks", [Segment([part, sums[..., place]], part.shape[-1], rows)])
            continue
        blocks = F.pad(part, (0, -part.shape[-1] % BLOCK)).unflatten(-1, (-1, BLOCK))
        bent = (blocks.abs().view(torch.int32) - KNEE) / 8192 + 1024
        signs = torch.tensor([1.0 - 2 * (SIGNS >> index & 1) for index in range(BLOCK)], device="cpu")
        terms = torch.where(blocks.abs() > 1024, bent.copysign(blocks), blocks)
        sums[..., place] = terms.mul_(accelerator.to_device(signs, values.device)).sum(-1)
    return sums


@torch.no_grad()
def example(device: torch.device, dtype: torch.dtype = torch.float32) -> list[Tensor]:
    # With these numbers, no operation has to round.
    numbers = torch.arange(4 * 1500, dtype=torch.float32, device="cpu").view(4, -1) % 7
    parameter, copy, momentum, roots = numbers.to(device, dtype)
    scale_updates([Update(parameter, copy, 1.5)], 0.5)
    correct_momenta([Correction(parameter, copy + 1, momentum, roots.square(), 0.25)])
    return [parameter, copy, momentum, sum_blocks(momentum), lerp(momentum, roots, 0.25)]


KERNELS = Kernels("hvd_gossip.mixing.kernels._updates", "hvd_gossip.mixing.kernels.gpu_updates", example)
