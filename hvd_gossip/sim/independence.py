"""The check that a user's algorithm treats the rows of a simulation as separate replicas.

The algorithm takes some steps twice, on random numbers. The second time, all replicas but one have other values, and
the mixer repeats what it has first returned to that one. The replica must then send and compute the same again. This
fails for code such as `x.norm()`, which covers one replica on a rank, but all of them here.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm
from hvd_gossip.algorithms.step_context import Phase, StepContext
from hvd_gossip.algorithms.trial import take_trial_step
from hvd_gossip.mixing.base import Buffers, Compressor, DelegatingMixer, Mixer
from hvd_gossip.mixing.layout import Layout
from hvd_gossip.utils.seeding import seeded

__all__ = ["check_independence"]

MIN_STEPS = 4
MAX_STEPS = 128
BUDGET = 1 << 24
"""The number of values that the steps of a trial may process, if there are more than `MIN_STEPS`."""
REPLICA_COST = 4096
"""Compressors handle each replica separately, which takes as long as this many values."""
SCALES = (1e-3, 1e3)
"""The other replicas are first much smaller and then much larger, so that they cross any threshold."""


class RepeatingMixer(DelegatingMixer):
    """Records what the last replica sends and gets. In the second trial, it compares and repeats that."""

    def __init__(self, mixer: Mixer, is_centralized: bool) -> None:
        super().__init__(mixer)
        self._is_centralized = is_centralized
        self._records: list[Tensor] = []
        self._position = 0
        self.is_independent = True

    def rewind(self) -> None:
        """Begin the second trial."""
        self._position = 0

    def _recall(self, row: Tensor) -> Tensor:
        """Return what the first trial has had at this point."""
        if self._position == len(self._records):
            self._records.append(row.to("cpu", copy=True))
        recorded = self._records[self._position]
        self._position += 1
        if (recorded.shape, recorded.dtype) != (row.shape, row.dtype):
            self.is_independent = False
            return row
        return recorded.to(row.device)

    def compare(self, buffers: Buffers) -> None:
        """Note whether the last rows are those of the first trial."""
        for buffer in buffers:
            self.is_independent &= torch.allclose(buffer[-1], self._recall(buffer[-1]), atol=0, equal_nan=True)

    def _repeat[T: Buffers](self, results: T, rows: int = 1) -> T:
        for result in results:
            result[-rows:] = self._recall(result[-1])
        return results

    def mix(self, buffers: Buffers) -> None:
        self.compare(buffers)
        super().mix(buffers)
        self._repeat(buffers, self.size if self._is_centralized else 1)

    def allreduce_mean(self, buffers: Buffers) -> None:
        self.compare(buffers)
        super().allreduce_mean(buffers)
        self._repeat(buffers, self.size)

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        self.compare(buffers)
        own, mixed = super().mix_compressed(buffers, compressor, seed)
        return own, self._repeat(mixed)

    def neighbor_allgather(self, buffers: Buffers) -> list[Tensor]:
        self.compare(buffers)
        return self._repeat(super().neighbor_allgather(buffers))

    def neighbor_alltoall(self, messages: Buffers) -> list[Tensor]:
        self.compare(messages)
        return self._repeat(super().neighbor_alltoall(messages))


@torch.no_grad()
def check_independence(algorithm: Algorithm, mixer: Mixer, like: Buffers, layout: Layout) -> None:
    """Check that replicas affect each other only through the mixer.

    Args:
        algorithm: The algorithm, which is not changed.
        mixer: A mixer for this check alone.
        like: The simulation's parameters, whose shapes are used.
        layout: Where the parameters lie in these buffers.

    Raises:
        ValueError: A replica's result depends on other rows.
    """
    cost = sum(buffer.numel() for buffer in like) + REPLICA_COST * mixer.size
    steps = min(max(MIN_STEPS, BUDGET // cost), MAX_STEPS)
    repeating = RepeatingMixer(mixer, algorithm.centralized)
    devices = list({buffer.device for buffer in like if buffer.is_cuda})
    for scale in SCALES:
        # Both trials start from the same state of the generators, and leave it as it is.
        with torch.random.fork_rng(devices), seeded(0):
            take_steps(copy.deepcopy(algorithm), repeating, partial(draw, like, scale), layout, steps)
        repeating.rewind()
    if not repeating.is_independent:
        raise ValueError(
            f"Algorithm {algorithm.name!r} cannot be simulated, because it combines the rows of different replicas "
            "outside of the mixer, as norm(), sum() and max() of a whole buffer do. Use local.norm and local.dot, or "
            "reduce with dim=-1 and keepdim=True."
        )


def draw(like: Buffers, scale: float) -> list[Tensor]:
    """Return random buffers, in which all replicas but the last are scaled."""
    buffers = list(map(torch.randn_like, like))
    for buffer in buffers:
        buffer[:-1] *= scale
    return buffers


def take_steps(
    algorithm: Algorithm, mixer: RepeatingMixer, draw: Callable[[], Buffers], layout: Layout, steps: int
) -> None:
    """Take steps of SGD with random gradients."""
    x = draw()
    state = algorithm.init(x)
    replicas = tuple(range(mixer.size))
    for step in range(steps):
        context = StepContext(layout, replicas, None, step, Phase.STEP)
        state = take_trial_step(algorithm, x, draw(), mixer, state, context)
        mixer.compare(x)
