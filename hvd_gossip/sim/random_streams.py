"""Random numbers of simulated replicas: each has the stream that its rank would have."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.utils.seeding import Purpose, combine, seeded

__all__ = ["RandomStreams", "python_numbers", "seed_of"]


def seed_of(seed: int, index: int) -> int:
    """Return the seed of replica or rank `index` for random numbers in forward passes."""
    return seed + 1_000_003 * (index + 1)


def python_numbers(seed: int, index: int, step: int) -> AbstractContextManager[None]:
    """Return the context in which a replica or rank draws from NumPy and `random` in the passes of one step."""
    return seeded(combine(seed, Purpose.FORWARD, index, step), with_torch=False)


class RandomStreams:
    """States of torch's global generator, one for each replica. NumPy and `random` are seeded in each step instead.

    Args:
        n: the number of replicas.
        seed: of the run.
        device: where the model lives; on a GPU its generator is kept too.

    Attributes:
        numbers: the index that each replica had before any has failed.
        steps: the number of steps that all replicas, or each of them, have taken.
    """

    def __init__(self, n: int, seed: int, device: torch.device) -> None:
        self._device, self._seed = device, seed
        self.numbers = list(range(n))
        self.states: dict[int, list[Tensor]] = {}
        self.steps: int | np.ndarray = 0

    def keep(self, rows: Sequence[int]) -> None:
        """Go on with the streams of some of the replicas."""
        self.numbers = [self.numbers[row] for row in rows]

    @contextmanager
    def use(self, index: int) -> Iterator[None]:
        """Draw one replica's random numbers inside; the caller's own stream continues afterwards where it was."""
        step = self.steps if isinstance(self.steps, int) else int(self.steps[index])
        index = self.numbers[index]
        caller = self._state()
        try:
            if index in self.states:
                self._restore(self.states[index])
            else:
                torch.manual_seed(seed_of(self._seed, index))
            with python_numbers(self._seed, index, step):
                yield
            self.states[index] = self._state()
        finally:
            self._restore(caller)

    @contextmanager
    def generators(self, indices: Sequence[int]) -> Iterator[list[torch.Generator]]:
        """Yield a CPU generator for each of these replicas. Their streams advance unless an error occurs inside."""
        numbers = [self.numbers[index] for index in indices]
        generators = [self._generator(number) for number in numbers]
        yield generators
        for number, generator in zip(numbers, generators, strict=True):
            self.states[number] = [generator.get_state()]

    def _generator(self, number: int) -> torch.Generator:
        if number in self.states:
            return torch.Generator().set_state(self.states[number][0])
        return torch.Generator().manual_seed(seed_of(self._seed, number))

    def _state(self) -> list[Tensor]:
        extra = [torch.cuda.get_rng_state(self._device)] if self._device.type == "cuda" else []
        return [torch.get_rng_state(), *extra]

    def _restore(self, states: list[Tensor]) -> None:
        torch.set_rng_state(states[0])
        if self._device.type == "cuda":
            torch.cuda.set_rng_state(states[1], self._device)
