"""Seeds for the global generators of NumPy, `random` and PyTorch, which datasets and models draw from."""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np
import torch

__all__ = ["Purpose", "Seeds", "are_python_generators_unused", "combine", "seed_python", "seeded"]

numpy_random: Any = np.random
"""NumPy's type stubs do not export all of its functions."""
_spare_generators: list[np.random.BitGenerator] = []


class Purpose(IntEnum):
    """What random numbers are drawn for. Each purpose has seeds of its own."""

    FORWARD = -1
    AUGMENTATION = -2
    CALIBRATION = -3
    TEST = -4
    ALGORITHM = -5
    DRAW = -6


class Seeds(NamedTuple):
    """Gives each call of the user's code random numbers that do not depend on who makes the call, or when.

    Attributes:
        seed: that of the run, or None to leave the generators alone.
        with_torch: whether PyTorch's generator is seeded too.
        device: where the code runs. The generator of a GPU is seeded together with that of the CPU.
    """

    seed: int | None = None
    with_torch: bool = True
    device: torch.device | None = None

    def use(self, *numbers: int) -> AbstractContextManager[None]:
        """Return the context of the call that these numbers identify."""
        if self.seed is None:
            return nullcontext()
        return seeded(combine(self.seed, *numbers), self.with_torch, device=self.device)


def combine(*numbers: int) -> int:
    """Return a seed that depends on all of these numbers."""
    return zlib.crc32(np.array(numbers, "<i8").data)


def seed_python(seed: int) -> None:
    """Seed NumPy and `random`."""
    random.seed(seed)
    numpy_random.seed(seed)


@contextmanager
def seeded(
    seed: int,
    with_torch: bool = True,
    for_numpy: np.random.BitGenerator | None = None,
    device: torch.device | None = None,
) -> Iterator[None]:
    """Seed the global generators inside, and restore them afterwards.

    Args:
        seed: a number below 2**32.
        with_torch: whether this includes PyTorch's generator for the CPU.
        for_numpy: the generator that NumPy uses inside (default: one of NumPy's usual kind).
        device: a GPU whose generator `with_torch` includes too.
    """
    torch_state = torch.get_rng_state()
    python_state = random.getstate()
    # Swapping NumPy's generator is a hundred times faster than copying its state.
    outer = numpy_random.get_bit_generator()
    inner = _spare_generators.pop() if _spare_generators else np.random.MT19937()
    numpy_random.set_bit_generator(inner)
    seed_python(seed)
    if for_numpy is not None:
        numpy_random.set_bit_generator(for_numpy)
    if with_torch:
        torch.default_generator.manual_seed(seed)
    try:
        with seeded_gpu(seed, device) if with_torch and device and device.type == "cuda" else nullcontext():
            yield
    finally:
        if with_torch:
            torch.set_rng_state(torch_state)
        random.setstate(python_state)
        numpy_random.set_bit_generator(outer)
        _spare_generators.append(inner)


@contextmanager
def seeded_gpu(seed: int, device: torch.device) -> Iterator[None]:
    """Seed the generator of one GPU inside, and restore it afterwards."""
    state = torch.cuda.get_rng_state(device)
    with torch.cuda.device(device):
        torch.cuda.manual_seed(seed)
    try:
        yield
    finally:
        torch.cuda.set_rng_state(state, device)


def are_python_generators_unused(seed: int) -> bool:
    """Return whether nothing has been drawn from NumPy and `random` since they were seeded. This draws from both."""
    drawn = (random.random(), numpy_random.random())
    seed_python(seed)
    return drawn == (random.random(), numpy_random.random())
