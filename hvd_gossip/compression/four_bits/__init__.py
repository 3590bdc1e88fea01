"""The 4-bit format of gradients.

Each value has a *size*, which is its usual magnitude relative to the other values of its block. All ranks learn the
sizes from the means that they have all received, so sizes are never sent. A size is an integer that counts 1/256 of a
doubling, and so is the same on all hardware.

A value is rounded to one of 15 even levels. The highest is its *range*, and their distance is its *step*. In a block
of 64 values, the ranges are proportional to the sizes and just wide enough for all values, but none exceeds the *top*,
which is the block's largest magnitude. The *cap* is the size at which they reach it::

    range = top * 2 ** (min(size - cap, 0) / 256)

The power is linear between powers of two. Whatever the sizes are, rounding thus moves no value by more than 1/14 of
the top, which is itself rounded by at most 1/128.

A block takes 35 bytes. The codes fill 16 words of 16 bits, and word k holds those of the values k, k + 16, k + 32 and
k + 48, from its lowest bit. The *header* follows, with 10 bits for the cap and 14 for the top. Packed blocks are never
stored, so this layout may change. Sizes and errors are stored.

- Code 0 marks a value without a gradient. It stays exactly zero, and its size does not change.
- What is rounded away is kept as an *error* in bfloat16, and added to the next gradient.
- A block with values that are not finite has an infinite top, and keeps only these values. It changes no size, and
  leaves no error.

Three sets of kernels give the same bits: `cpu` in C, `gpu` in Triton, and `reference` in PyTorch's operators.

Sources: Seide et al., 1-Bit Stochastic Gradient Descent and its Application to Data-Parallel Distributed Training of
Speech DNNs (2014), doi:10.21437/Interspeech.2014-274, for the errors; Jayant, Adaptive Quantization With a One-Word
Memory (1973), doi:10.1002/j.1538-7305.1973.tb02008.x, for sizes that follow the codes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from types import ModuleType

import torch
import torch.nn.functional as F
from torch import Tensor

from hvd_gossip.compression.four_bits import cpu, reference
from hvd_gossip.compression.four_bits.reference import BLOCK, BLOCK_BYTES
from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.mixing.kernels.segments import Kernels, count_blocks, pieces

__all__ = [
    "BLOCK",
    "BLOCK_BYTES",
    "FIRST_DTYPE",
    "add_up",
    "count_blocks",
    "first_sizes",
    "learn_sizes",
    "pack",
    "plan_fingerprint",
    "sizes_of",
    "unpack",
]

FIRST_DTYPE = torch.bfloat16
"""Takes the place of this format until a finite mean has shown the sizes of the values."""
PIECE_ROWS = 4096
"""Operators take the fingerprint of so many rows at a time, for which they need about 100 MB."""
GROWTH = 3
"""In each step, a size grows by this number times the square of its level, less the mean growth of its block."""
EARLY_GROWTH = 30
"""Sizes that are t steps old learn faster, by this number divided by t + 4."""


def first_sizes(mean: Tensor) -> Tensor:
    """Return the sizes that one mean gradient suggests."""
    sizes = mean.new_empty(count_blocks(len(mean)) * BLOCK, dtype=torch.int16)
    for at, _ in pieces(len(mean), BLOCK_BYTES):
        plain_kernels(mean).first_sizes(sizes[at], in_float32(mean[at]))
    return sizes


def sizes_of(magnitudes: Tensor) -> Tensor:
    """Return the sizes of values whose usual magnitudes are known. A zero counts as the largest of its block."""
    bits = reference.magnitudes_of(in_float32(magnitudes).nan_to_num(0, 0)).view(-1, BLOCK) >> reference.SIZE_SHIFT
    distances = (bits.amax(1, keepdim=True) - bits) * (bits != 0)
    return (reference.MAX_SIZE - distances).clamp_(min=0).to(torch.int16).view(-1)


def pack(values: Tensor, errors: Tensor, sizes: Tensor) -> tuple[Tensor, Tensor]:
    """Return a contiguous vector in 4 bits, and the errors for the next call.

    Example:
        >>> values = torch.logspace(-6, 6, 64)
        >>> sizes = first_sizes(values)
        >>> packed, errors = pack(values, torch.zeros(64, dtype=torch.bfloat16), sizes)
        >>> len(packed), torch.allclose(unpack(packed, sizes) + errors, values, rtol=0.01, atol=0)
        (35, True)
    """
    assert errors.numel() == sizes.numel() == count_blocks(values.numel()) * BLOCK
    packed = allocate_packed(sizes)
    new_errors = torch.empty_like(errors)
    if fused := fused_kernels(values):
        fused.pack(packed, new_errors, values, errors, sizes)
        return packed, new_errors
    for at, place in pieces(values.numel(), BLOCK_BYTES):
        plain_kernels(values).pack(packed[place], new_errors[at], in_float32(values[at]), errors[at], sizes[at])
    return packed, new_errors


def add_up(
    parts: Tensor, factor: float, errors: Tensor, sizes: Tensor, out: Tensor | None = None
) -> tuple[Tensor, Tensor]:
    """Return the packed sum of the packed rows of a matrix times a factor, and the errors for the next call."""
    assert errors.numel() == sizes.numel() == parts.shape[1] // BLOCK_BYTES * BLOCK
    packed = allocate_packed(sizes) if out is None else out
    new_errors = torch.empty_like(errors)
    if fused := fused_kernels(parts):
        fused.add_up(packed, new_errors, parts, factor, errors, sizes)
        return packed, new_errors
    for at, place in pieces(sizes.numel(), BLOCK_BYTES):
        plain_kernels(parts).add_up(packed[place], new_errors[at], parts[:, place], factor, errors[at], sizes[at])
    return packed, new_errors


def unpack(packed: Tensor, sizes: Tensor, out: Tensor | None = None, age: int | None = None) -> Tensor:
    """Return the values of a packed vector, in `out` or in float32. With an `age`, also do `learn_sizes`."""
    if out is None:
        out = torch.empty_like(sizes, dtype=torch.float32)
    assert sizes.numel() == packed.numel() // BLOCK_BYTES * BLOCK == count_blocks(out.numel()) * BLOCK
    growth = None if age is None else growth_at(age)
    if fused := fused_kernels(out):
        fused.unpack(out, packed, sizes, growth)
        return out
    kernels = plain_kernels(packed)
    for at, place in pieces(out.numel(), BLOCK_BYTES):
        target = out[at]
        values = target if is_in_float32(target) else torch.empty_like(sizes[at], dtype=torch.float32)
        kernels.unpack(values, packed[place], sizes[at], growth)
        if values is not target:
            target.copy_(values[: target.numel()])
    return out


def learn_sizes(sizes: Tensor, packed: Tensor, age: int) -> None:
    """Let sizes that have followed `age` packed means follow another one, in place.

    They do not depend on its tops. So they ignore the loss scale, and an outlier is no more than the highest level.
    """
    assert sizes.numel() == packed.numel() // BLOCK_BYTES * BLOCK
    if fused := fused_kernels(packed):
        fused.unpack(None, packed, sizes, growth_at(age))
        return
    for at, place in pieces(sizes.numel(), BLOCK_BYTES):
        plain_kernels(packed).unpack(None, packed[place], sizes[at], growth_at(age))


def plan_fingerprint(tensors: Sequence[Tensor], seeds: Sequence[int]) -> Callable[[], Tensor]:
    """Return a function that gives each seed plus a number that changes with its tensor.

    The tensors have one device and dtype, and no gaps. The caller keeps them at their addresses.
    """
    word = torch.int32 if tensors[0].dtype.to_real().itemsize >= 4 else torch.int16
    if fused := KERNELS.triton(tensors[0].device):
        return fused.plan_fingerprint(tensors, seeds, word.itemsize)
    if plain_kernels(tensors[0]) is cpu:
        return cpu.plan_fingerprint(tensors, seeds, word.itemsize)
    return partial(fingerprint_by_operators, tensors, seeds, word)


def fingerprint_by_operators(tensors: Sequence[Tensor], seeds: Sequence[int], word: torch.dtype) -> Tensor:
    totals = []
    for tensor, seed in zip(tensors, seeds, strict=True):
        words = as_real(tensor.detach().as_strided([tensor.numel()], [1])).view(word)
        parts = words.split(PIECE_ROWS * reference.COLUMNS)
        sums = [reference.fingerprint(part, number * PIECE_ROWS) for number, part in enumerate(parts)]
        totals.append(sum(sums[1:], sums[0] + seed))
    return torch.stack(totals)


def growth_at(age: int) -> int:
    return GROWTH + EARLY_GROWTH // (age + 4)


def allocate_packed(sizes: Tensor) -> Tensor:
    return sizes.new_empty(sizes.numel() // BLOCK * BLOCK_BYTES, dtype=torch.uint8)


def is_in_float32(values: Tensor) -> bool:
    """Return whether a vector consists of whole blocks of float32."""
    return values.dtype == torch.float32 and values.numel() % BLOCK == 0


def in_float32(values: Tensor) -> Tensor:
    if values.numel() % BLOCK:
        values = F.pad(values, (0, -values.numel() % BLOCK))
    return values.float()


# The choice of kernels


def fused_kernels(vector: Tensor) -> ModuleType | None:
    """Return the kernels that take all of these values or packed blocks in one call, if there are any."""
    is_packed = vector.dtype == torch.uint8
    if fused := KERNELS.triton(vector.device, torch.float32 if is_packed else vector.dtype):
        return fused
    return cpu if plain_kernels(vector) is cpu and (is_packed or is_in_float32(vector)) else None


def plain_kernels(tensor: Tensor) -> ModuleType:
    return cpu if tensor.is_cpu and cpu.library() else reference


def example(device: torch.device, dtype: torch.dtype = torch.float32) -> list[Tensor]:
    numbers = torch.arange(17 * BLOCK, dtype=torch.float32, device="cpu")
    values = (numbers.cos() * (numbers % 5)).to(device, dtype)
    sizes = (numbers * 5).to(device, torch.int16)
    errors = numbers.sin().to(device, torch.bfloat16)
    # Whole, incomplete and unaligned blocks have their own variants.
    for part in (values, values[:-1], values[1:]):
        packed, errors = pack(part, errors, sizes)
        unpack(packed, sizes, part, age=100)
    total, errors = add_up(packed.expand(3, -1), 1 / 3, errors, sizes)
    learn_sizes(sizes, total, age=100)
    fingerprints = [plan_fingerprint([words], [seed])() for seed, words in enumerate([sizes, sizes.view(torch.int32)])]
    return [values, total, errors, sizes, *fingerprints]


KERNELS = Kernels(f"{__name__}._cpu", f"{__name__}.gpu", example)
