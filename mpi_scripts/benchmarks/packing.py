"""Time the kernels of few-bit averages on one core, beside a plain copy of the same float32 values.

python mpi_scripts/benchmarks/packing.py
"""

from __future__ import annotations

import argparse
import timeit
from collections.abc import Callable
from functools import partial

import torch

from hvd_gossip.mixing.kernels.packed_differences import apply_differences, pack_differences, sum_differences

MEMBERS = 4


def operations(length: int, bits: int) -> dict[str, Callable[[], object]]:
    """Return the work of one average. A member sums `1/MEMBERS` of the values of each member."""
    anchor = torch.randn(length)
    values = anchor + 1e-3 * torch.randn(length)
    packed = pack_differences(values, anchor, bits)
    leftover = torch.zeros(length // MEMBERS)
    return {
        "copy": partial(torch.zeros(length).copy_, values),
        "pack": partial(pack_differences, values, anchor, bits),
        "sum": partial(sum_differences, packed.view(MEMBERS, -1), [1 / MEMBERS] * MEMBERS, leftover, bits),
        "apply": partial(apply_differences, values.clone(), anchor.clone(), packed, packed, bits, torch.tensor(True)),
    }


def main() -> None:
    """Print GB of float32 per second, from the shortest of several runs."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mebibytes", type=int, default=128, help="of the model")
    nbytes = parser.parse_args().mebibytes << 20
    torch.set_num_threads(1)
    for bits in (1, 2, 3, 4, 8):
        seconds = {name: min(timeit.repeat(call, number=1)) for name, call in operations(nbytes // 4, bits).items()}
        print(f"{bits} bits:", ", ".join(f"{name} {nbytes / time / 1e9:.1f} GB/s" for name, time in seconds.items()))


if __name__ == "__main__":
    main()
