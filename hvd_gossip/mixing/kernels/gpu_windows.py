"""The kernel of `window_means.py` in Triton. A program walks through all terms of some columns."""

from __future__ import annotations

from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

from hvd_gossip.mixing.kernels.gpu_tiles import launch

__all__ = ["launch", "window_means"]

COLUMNS = tl.constexpr(256)
"""Slices of large blocks are short, so narrow programs are needed to fill a GPU."""
NUMBERS = ["length", "stride", "count", "shift", "rows", "k", "before", "first_pivot", "is_correction"]


def window_means(means: Any, terms: Tensor, shift: int, is_correction: bool) -> Tensor:
    """Return the rows of a `WindowMeans` in float32. Its first source is row `shift` of the terms, which are cyclic."""
    count, length = terms.shape
    out = terms.new_empty(means.rows, length, dtype=torch.float32)
    lattice = means.lattice
    is_bfloat16 = terms.dtype == torch.bfloat16
    layout = (length, terms.stride(0), count, shift)
    windows = (means.rows, lattice.k, lattice.before, means.pivot)
    tiles = triton.cdiv(length, COLUMNS.value)
    source = terms.view(torch.int16) if is_bfloat16 else terms
    launch(windows_kernel, tiles, out, source, *layout, *windows, int(is_correction), lattice.share, is_bfloat16)
    return out


@triton.jit
def load_term(columns, index, stride, is_used, is_bfloat16: tl.constexpr):
    values = tl.load(columns + index.to(tl.int64) * stride, is_used, 0)
    if is_bfloat16:
        values = (values.to(tl.int32) << 16).to(tl.float32, bitcast=True)
    return values.to(tl.float32)


@triton.jit
def minus(first, second):
    return tl.where(first == second, 0.0, first - second)


@triton.jit
def blend(start, end, part, whole):
    """Return `start + part/whole (end - start)`, computed from the nearer end. If part is whole, start is not used."""
    fraction = tl.div_rn(part.to(tl.float32), whole.to(tl.float32))
    rest = tl.div_rn((whole - part).to(tl.float32), whole.to(tl.float32))
    difference = minus(end, start)
    values = tl.where(2 * part < whole, start + fraction * difference, end - rest * difference)
    return tl.where(part == whole, end, values)


@triton.jit(do_not_specialize=NUMBERS, do_not_specialize_on_alignment=["out", "terms"])
def windows_kernel(
    out,
    terms,
    length,
    stride,
    count,
    shift,
    rows,
    k,
    before,
    first_pivot,
    is_correction,
    share,
    is_bfloat16: tl.constexpr,
):
    at = tl.program_id(0) * COLUMNS + tl.arange(0, COLUMNS)
    is_used = at < length
    running = tl.zeros((COLUMNS,), tl.float32)
    one = k * 0 + 1
    pivot = first_pivot
    while pivot < rows + k:
        taken = one
        while taken <= tl.minimum(k, pivot):
            row = pivot - taken
            term = load_term(terms + at, (row + shift) % count, stride, is_used, is_bfloat16)
            running = blend(running, term, one, taken)
            if row < rows:
                tl.store(out + at + row.to(tl.int64) * length, running, is_used)
            taken += 1
        # The means before the pivot are read again below.
        tl.debug_barrier()
        taken = one
        while taken <= tl.minimum(k + 1, rows + k - pivot):
            term = load_term(terms + at, (pivot + taken - 1 + shift) % count, stride, is_used, is_bfloat16)
            running = blend(running, term, one, taken)
            row = pivot + taken - 1 - k
            if row >= 0:
                place = out + at + row.to(tl.int64) * length
                mean = running
                if taken <= k:
                    mean = blend(tl.load(place, is_used, 0), running, taken, k + 1)
                if (is_correction != 0) | (share != 1):
                    own = load_term(terms + at, (row + before + shift) % count, stride, is_used, is_bfloat16)
                    correction = share * minus(mean, own)
                    mean = tl.where(is_correction != 0, correction, own + correction)
                tl.store(place, mean, is_used)
            taken += 1
        pivot += k + 1
