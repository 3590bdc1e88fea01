"""Elementwise changes of parameters, such as gossip's gain and momentum correction, and its measurements.

A value that has not changed contributes a difference of exactly zero, even if it is infinite, as masked logits are.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.mixing.kernels.segments import BLOCK, TILE_BLOCKS, Kernels, column_of, fill_table
from hvd_gossip.mixing.kernels.tensor_lists import DENSE, Column, Mask, TensorList, elementwise, layout_of

__all__ = [
    "Coordinates",
    "Corrections",
    "copy_either",
    "correct_momenta",
    "inner_product",
    "lerp",
    "sample",
    "scale_updates",
    "subtract",
]


class Coordinates(NamedTuple):
    """Evenly spaced real values of each of some tensors: the first one, their distance and their number."""

    starts: np.ndarray
    strides: np.ndarray
    counts: np.ndarray


class Corrections(NamedTuple):
    """`m <- m + factor sqrt(v) (before - x)`, which is due when the average of the parameter x has arrived.

    A missing v counts as 1, and parameters with a factor of zero are skipped.
    """

    parameters: TensorList
    before: TensorList
    momenta: TensorList
    squares: TensorList
    factors: np.ndarray

    def current(self) -> Corrections:
        """Return the same corrections, after other code has run that may have moved the tensors."""
        parameters, before, momenta, squares, factors = self
        return Corrections(parameters.current(), before, momenta.current(), squares.current(), factors)


def subtract(first: Tensor, second: Tensor, out: Tensor | None = None) -> Tensor:
    """Return `first - second`, with zeros where both have the same infinite value."""
    is_same = first == second
    return torch.sub(first, second, out=out).masked_fill_(is_same, 0)


def lerp(start: Tensor, end: Tensor, weight: float | Tensor, out: Tensor | None = None) -> Tensor:
    """Return `torch.lerp`, except that equal infinite values stay as they are."""
    out = torch.empty_like(start) if out is None else out
    if KERNELS.triton(out.device) and not isinstance(weight, Tensor) and (rows := common_rows(out, start, end)):
        KERNELS.run("lerp", [out, start, end], out.numel() // rows, rows, weight)
        return out
    return torch.where(start == end, start, torch.lerp(start, end, weight), out=out)


def common_rows(first: Tensor, *others: Tensor) -> int:
    """Return the number of rows in which a kernel can traverse some tensors together, or 0 if it cannot."""
    layouts = layout_of(first.shape, first.stride()) if KERNELS.supports(first) else 0
    for other in others:
        is_alike = (other.dtype, other.device, other.shape) == (first.dtype, first.device, first.shape)
        layouts &= layout_of(other.shape, other.stride()) if is_alike else 0
    if layouts & DENSE:
        return 1
    return first.shape[0] if layouts and first.ndim > 1 else 0


def scale_updates(parameters: TensorList, copies: TensorList, gains: np.ndarray, decay: float | Tensor) -> None:
    """Multiply what a step has done besides its weight decay by the gains, and leave the results in the copies too.

    Args:
        parameters: The parameters after the optimizer's step.
        copies: Their values before the step.
        gains: The gain of each parameter. Parameters with a gain of 1 are skipped.
        decay: The factor by which the weight decay has multiplied the parameters.
    """
    where = gains != 1
    if isinstance(decay, Tensor):
        # Reading a learning rate that is a tensor would wait for the GPU.
        for copy in copies.select(where):
            copy.mul_(decay)
    factor = 1.0 if isinstance(decay, Tensor) else float(decay)
    for index in run_elementwise("scale_updates", [parameters, copies], gains - 1, where, factor):
        parameter = parameters.tensors[index]
        copy = copies.tensors[index]
        before = copy if isinstance(decay, Tensor) else copy.mul_(decay)
        copy.copy_(parameter.add_(subtract(parameter, before, out=copy), alpha=float(gains[index]) - 1))


def correct_momenta(corrections: Corrections) -> None:
    """Apply corrections. Their copies hold undefined values afterwards."""
    parameters, copies, momenta, second_moments, factors = corrections
    lists = [momenta, copies, parameters, second_moments]
    for index in run_elementwise("correct_momenta", lists, factors, factors != 0):
        momentum, before, parameter, squares = (tensors.tensors[index] for tensors in lists)
        change = subtract(before, parameter, out=before)
        if squares is None:
            momentum.add_(change, alpha=float(factors[index]))
        else:
            momentum.addcmul_(change, squares.sqrt(), value=float(factors[index]))


def inner_product(gradients: TensorList, ahead: TensorList, common: TensorList) -> Tensor:
    """Return the sum of `<g, y - x>` over some tensors in float32, without waiting for a GPU. NaNs count as zeros."""
    lists = [gradients, ahead, common]
    fits, rows, lengths = elementwise(*[tensors.forms for tensors in lists])
    kinds, others = KERNELS.split(gradients, gradients.forms.is_present, fits)
    sums = []
    for like, indices in kinds:
        # Each program of a GPU writes a sum of its own.
        tiles = int(lengths[indices].sum()) // (TILE_BLOCKS * BLOCK) + len(indices)
        parts = like.new_zeros(tiles, dtype=torch.float32)
        table = fill_table([*[tensors.column for tensors in lists], column_of(parts)], lengths, rows)
        KERNELS.run_table("inner_product", like, table[indices])
        sums.append(parts.sum())
    for index in others:
        g, y, x = (tensors.tensors[index] for tensors in lists)
        sums.append((y - x).mul_(g.conj()).real.nansum(dtype=torch.float32))
    device = ahead.tensors[0].device
    return sums[0].to(device) if len(sums) == 1 else torch.stack([part.to(device) for part in sums]).sum()


def sample(tensors: TensorList, coordinates: Coordinates, rows: int, like: Tensor) -> Tensor:
    """Return some values of all tensors, `[rows, samples]`, on the device and in the dtype of `like`.

    Each tensor holds `rows` replicas, and None stands for zeros.
    """
    starts, strides, counts = coordinates
    matrices = tensors.as_matrices(rows)
    forms = matrices.forms
    firsts = counts.cumsum() - counts
    out = like.new_zeros(rows, int(counts.sum()))
    # The kernels read by address, so nothing else would stop them at the end of a tensor.
    fits = (starts + (counts - 1) * strides < forms.lengths // rows) & (like.dtype is torch.float32)
    for index, is_of_kind in forms.by_kind:
        fits &= ~is_of_kind | (forms.kinds[index][1] == like.device)
    kinds, others = KERNELS.split(matrices, forms.is_present, fits)
    for source, indices in kinds:
        sources = Column(matrices.addresses + starts * forms.itemsizes, forms.row_bytes)
        table = fill_table([column_of(out, firsts), sources], counts, rows, strides)
        KERNELS.run_table("sample", source, table[indices])
    for index in others:
        values = matrices.tensors[index].view(rows, -1)[:, starts[index] :: strides[index]]
        out[:, firsts[index] : firsts[index] + counts[index]] = values[:, : counts[index]]
    return out


def copy_either(first: TensorList, second: TensorList, keeps_first: Tensor) -> None:
    """Make two lists on a GPU equal. A boolean on that GPU, which the host does not read, says which one stays."""
    fits, rows, lengths = elementwise(first.forms, second.forms)
    # Only Triton has this kernel, because a CPU can read the boolean and copy.
    kinds, others = KERNELS.split(first, first.forms.is_present, fits & bool(KERNELS.triton(keeps_first.device)))
    for like, indices in kinds:
        table = fill_table([first.column, second.column, column_of(keeps_first)], lengths, rows)
        KERNELS.run_table("copy_either", like, table[indices])
    for index in others:
        kept = torch.where(keeps_first, first.tensors[index], second.tensors[index])
        first.tensors[index].copy_(kept)
        second.tensors[index].copy_(kept)


def run_elementwise(
    name: str, lists: Sequence[TensorList], factors: np.ndarray, where: Mask, *scalars: float
) -> list[int]:
    """Run a kernel on the selected tensors of some lists, and return the indices that it cannot handle."""
    fits, rows, lengths = elementwise(*[tensors.forms for tensors in lists])
    kinds, others = KERNELS.split(lists[0], where, fits)
    for like, indices in kinds:
        table = fill_table([tensors.column for tensors in lists], lengths, rows, factors)
        KERNELS.run_table(name, like, table[indices], *scalars)
    return others


@torch.no_grad()
def example(device: torch.device, dtype: torch.dtype = torch.float32) -> list[Tensor]:
    # With these numbers, no operation has to round.
    numbers = torch.arange(4 * 1500, dtype=torch.float32, device="cpu").view(4, -1) % 7
    parameter, copy, momentum, roots = numbers.to(device, dtype)
    scale_updates(TensorList([parameter]), TensorList([copy]), np.array([1.5]), 0.5)
    lists = [TensorList([tensor]) for tensor in (parameter, copy + 1, momentum, roots.square())]
    correct_momenta(Corrections(lists[0], lists[1], lists[2], lists[3], np.array([0.25])))
    small = torch.arange(3 * 1500, dtype=torch.float32, device="cpu").view(3, -1) % 11
    whole_numbers = [TensorList([tensor]) for tensor in small.to(device, dtype)]
    product = inner_product(*whole_numbers)
    coordinates = Coordinates(np.array([2]), np.array([7]), np.array([100]))
    samples = sample(whole_numbers[0], coordinates, 1, like=product)
    for keeps_first, tensors in zip((True, False), whole_numbers, strict=False):
        copy_either(tensors, lists[1], torch.full((), keeps_first, device=device))
    copies = [tensors.tensors[0] for tensors in whole_numbers]
    return [parameter, copy, momentum, lerp(momentum, roots, 0.25), product, samples, *copies]


KERNELS = Kernels("hvd_gossip.mixing.kernels._updates", "hvd_gossip.mixing.kernels.gpu_updates", example)
