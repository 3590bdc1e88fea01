"""The kernels of `updates.py` in Triton."""

from __future__ import annotations

import triton
import triton.language as tl

from hvd_gossip.mixing.kernels.gpu_tiles import (
    INFINITE,
    address_of,
    factor_of,
    find_segment,
    from_bfloat16,
    launch,
    length_of,
    load_values,
    magnitude_of,
    root_of,
    rows_of,
    store_values,
    to_words,
)

__all__ = ["launch"]


@triton.jit(do_not_specialize=["count"])
def lerp_kernel(table, count, kind: tl.constexpr):
    segment, length, _, at = find_segment(table, count)
    weight = factor_of(segment)
    for row in range(rows_of(segment)):
        start = load_values(segment, 1, row, at, length, kind)
        end = load_values(segment, 2, row, at, length, kind)
        difference = tl.where(start == end, 0.0, end - start)
        values = tl.where(weight < 0.5, start + weight * difference, end + (weight - 1) * difference)
        store_values(segment, 0, row, at, length, values, kind)


@triton.jit(do_not_specialize=["count"])
def scale_updates_kernel(table, count, decay, kind: tl.constexpr):
    segment, length, _, at = find_segment(table, count)
    for row in range(rows_of(segment)):
        values = load_values(segment, 0, row, at, length, kind)
        before = decay * load_values(segment, 1, row, at, length, kind)
        # The optimizer has rounded its weight decay too.
        if kind == 1:
            before = from_bfloat16(to_words(before))
        elif kind == 2:
            before = before.to(tl.float16).to(tl.float32)
        values += factor_of(segment) * tl.where(before == values, 0.0, values - before)
        store_values(segment, 0, row, at, length, values, kind)
        store_values(segment, 1, row, at, length, values, kind)


@triton.jit(do_not_specialize=["count"])
def correct_momenta_kernel(table, count, kind: tl.constexpr):
    segment, length, _, at = find_segment(table, count)
    for row in range(rows_of(segment)):
        before = load_values(segment, 1, row, at, length, kind)
        after = load_values(segment, 2, row, at, length, kind)
        roots = tl.where(
            at < length_of(segment, 3, length), root_of(load_values(segment, 3, row, at, length, kind)), 1.0
        )
        change = factor_of(segment) * tl.where(before == after, 0.0, before - after) * roots
        store_values(segment, 0, row, at, length, load_values(segment, 0, row, at, length, kind) + change, kind)


@triton.jit(do_not_specialize=["count"])
def sample_kernel(table, count, kind: tl.constexpr):
    segment, length, _, at = find_segment(table, count)
    # `factor_of` would round a long stride.
    stride = tl.load(segment + 3).to(tl.float64, bitcast=True).to(tl.int64)
    for row in range(rows_of(segment)):
        store_values(segment, 0, row, at, length, load_values(segment, 1, row, at * stride, length * stride, kind), 0)


@triton.jit(do_not_specialize=["count"])
def inner_product_kernel(table, count, kind: tl.constexpr):
    segment, length, _, at = find_segment(table, count)
    products = tl.zeros(at.shape, tl.float32)
    for row in range(rows_of(segment)):
        difference = load_values(segment, 1, row, at, length, kind) - load_values(segment, 2, row, at, length, kind)
        product = load_values(segment, 0, row, at, length, kind) * difference
        products += tl.where(magnitude_of(product) > INFINITE, 0.0, product)
    # Atomic sums would depend on the order in which the programs finish.
    tl.store(address_of(segment, 3, 0, tl.float32) + tl.program_id(0), tl.sum(tl.sum(products, 1), 0))


@triton.jit(do_not_specialize=["count"])
def copy_either_kernel(table, count, kind: tl.constexpr):
    segment, length, _, at = find_segment(table, count)
    source = 1 - tl.load(address_of(segment, 2, 0, tl.uint8)).to(tl.int32)
    for row in range(rows_of(segment)):
        store_values(segment, 1 - source, row, at, length, load_values(segment, source, row, at, length, kind), kind)
