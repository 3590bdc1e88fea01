"""Checks of the kernels for GPUs."""

from __future__ import annotations

import math
from collections.abc import Iterator

import torch
from torch import Tensor

from gpu_checks.ranks import Setup, Verdict
from gpu_checks.training import STEPS
from hvd_gossip.compression import few_bits, four_bits
from hvd_gossip.mixing.kernels import updates


def kernels(setup: Setup) -> Iterator[Verdict]:
    """Compare the 4-bit kernels of this device with those of the CPU, bit for bit."""
    if setup.is_on_gpu:
        for name, job in (("4-bit means", four_bits), ("shared squares", few_bits), ("updates", updates)):
            is_fused = job.KERNELS.triton(setup.device) is not None
            yield Verdict(f"Triton kernels for {name}", is_fused, "in use" if is_fused else "operators are much slower")
    for dtype in (torch.float32, torch.bfloat16, torch.float16):
        results = zip(rounded_means(setup.device, dtype), rounded_means(torch.device("cpu"), dtype), strict=True)
        are_equal = torch.cat([torch.isclose(*pair, rtol=0, atol=0, equal_nan=True) for pair in results])
        wrong = int((~are_equal).sum())
        yield Verdict(f"4-bit kernels give the CPU's bits in {dtype}", not wrong, f"{wrong} values differ")


def rounded_means(device: torch.device, dtype: torch.dtype) -> list[Tensor]:
    """Return all that some 4-bit means compute, for values of all magnitudes with zeros, infinities and NaN."""
    generator = torch.Generator().manual_seed(0)
    scales = 10 ** (4 * torch.randn(100_003, generator=generator))
    sizes = four_bits.first_sizes(scales).to(device)
    errors = [torch.zeros_like(sizes, dtype=torch.bfloat16)] * 4
    results = []
    for step in range(STEPS):
        rows = torch.randn(3, len(scales), generator=generator).relu() * scales
        rows[step % 3, step::5000] = (math.inf, -math.inf, math.nan, 1e-40)[step]
        packed = [four_bits.pack(row.to(device), errors[index], sizes) for index, row in enumerate(rows.to(dtype))]
        total, error = four_bits.add_up(torch.stack([part for part, _ in packed]), 1 / 3, errors[3], sizes)
        errors = [*(error for _, error in packed), error]
        mean = four_bits.unpack(total, sizes, torch.empty_like(scales, dtype=dtype, device=device), step)
        results += [tensor.to("cpu", torch.float64) for tensor in (total, mean, sizes, *errors)]
    return results
