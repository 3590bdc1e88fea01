"""Time the kernels of the 4-bit mean and of shared squares, on one core or on a GPU.

python mpi_scripts/benchmarks/packing.py [--device cuda --mebibytes 475]
"""

from __future__ import annotations

import argparse
import timeit
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.compression import few_bits, four_bits
from hvd_gossip.mixing.kernels.segments import Spans, count_blocks
from hvd_gossip.mixing.kernels.tensor_lists import TensorList
from hvd_gossip.mixing.packed_means import Place

MEMBERS = 4
PIECES = {"cpu": 1 << 22, "cuda": 24 << 20}
"""About the number of values that the 4-bit mean handles in one call."""
GPU_REPEATS = 20


def square_operations(length: int) -> dict[str, Callable[[], object]]:
    """Return the work of one mean of squared gradients."""
    gradients, momentum, moment = torch.randn(3, 1, length).abs_()
    packed = torch.empty(1, count_blocks(length) * few_bits.SQUARE_BYTES, dtype=torch.uint8)
    floor = few_bits.Floor(momentum, moment, 0.1)
    mean = few_bits.PackedSquares(packed)
    replacement = few_bits.Replacements(
        TensorList([moment]), np.array([1e-3]), packed[0], TensorList([gradients]), 1, Spans([length])
    )
    return {
        "pack": partial(few_bits.pack_matrix_squares, gradients, packed, floor),
        "sum": partial(mean.sum, packed.view(MEMBERS, -1), 1 / MEMBERS, Place(0, 0)),
        "replace": partial(few_bits.replace_squares, replacement, 1 / MEMBERS),
    }


def gradient_operations(length: int) -> dict[str, Callable[[], object]]:
    """Return the work of one 4-bit mean, in pieces."""
    pieces = []
    for values in torch.randn(length).split(PIECES[torch.get_default_device().type]):
        sizes = four_bits.first_sizes(values)
        packed, errors = four_bits.pack(values, torch.zeros_like(values, dtype=torch.bfloat16), sizes)
        pieces.append((values, errors, sizes, packed))

    def add_up(values: Tensor, errors: Tensor, sizes: Tensor, packed: Tensor) -> None:
        own = len(values) // MEMBERS
        four_bits.add_up(packed.view(MEMBERS, -1), 1 / MEMBERS, errors[:own], sizes[:own])

    def run(kernel: Callable[..., object]) -> None:
        for piece in pieces:
            kernel(*piece)

    kernels: dict[str, Callable[..., object]] = {
        "pack": lambda values, errors, sizes, packed: four_bits.pack(values, errors, sizes),
        "sum": add_up,
        "unpack": lambda values, errors, sizes, packed: four_bits.unpack(packed, sizes, values),
        "learn": lambda values, errors, sizes, packed: four_bits.learn_sizes(sizes, packed, 100),
        "first sizes": lambda values, errors, sizes, packed: four_bits.first_sizes(values),
    }
    return {name: partial(run, kernel) for name, kernel in kernels.items()}


def seconds_on_gpu(call: Callable[[], object]) -> float:
    """Return the mean time of a call's kernels, without the time that the host takes to launch them."""
    call()
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA], acc_events=True) as profile:
        for _ in range(GPU_REPEATS):
            call()
    kernels = [event for event in profile.events() if event.device_type == torch.autograd.DeviceType.CUDA]
    return sum(event.device_time for event in kernels) / GPU_REPEATS / 1e6


def report(title: str, calls: dict[str, Callable[[], object]], nbytes: int) -> None:
    """Print the speed of each call, or its time on a GPU."""
    if torch.get_default_device().type == "cuda":
        print(f"{title}:", ", ".join(f"{name} {1000 * seconds_on_gpu(call):.2f} ms" for name, call in calls.items()))
        return
    seconds = {name: min(timeit.repeat(call, number=1)) for name, call in calls.items()}
    print(f"{title}:", ", ".join(f"{name} {nbytes / time / 1e9:.1f} GB/s" for name, time in seconds.items()))


def main() -> None:
    """Print GB of float32 per second, from the shortest of several runs."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mebibytes", type=int, default=128, help="of the model")
    parser.add_argument("--device", choices=PIECES, default="cpu")
    options = parser.parse_args()
    nbytes = options.mebibytes << 20
    torch.set_default_device(options.device)
    torch.set_num_threads(1)
    report("mean gradient", gradient_operations(nbytes // 4), nbytes)
    report("shared squares", square_operations(nbytes // 4), nbytes)


if __name__ == "__main__":
    main()
