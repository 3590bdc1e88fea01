"""Which replicas a call of a user's algorithm is for, and its random numbers.

All seeds follow from the run's seed, the step and the replica, so checkpoints need not hold any generator.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms.quantities import Quantities
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.layout import Layout
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.seeding import Purpose, combine, seeded

__all__ = ["Phase", "StepContext"]

ALL_REPLICAS = -1


class Phase(IntEnum):
    """The method of the algorithm that is called."""

    INIT = 0
    GRADIENT = 1
    STEP = 2


@dataclass
class StepContext:
    """Serves one call of an algorithm. `LocalOptimizer` describes the methods that the algorithm sees.

    Attributes:
        layout: where the parameters lie in the buffers.
        replicas: the index of the replica, or of each row if the buffers have rows.
        seed: the seed of the run. None stands for 0, and leaves the global generators to the script.
        step: the number of earlier steps.
        phase: the method that is called.
        quantities: collects what the algorithm records.
    """

    layout: Layout
    replicas: int | tuple[int, ...]
    seed: int | None
    step: int
    phase: Phase
    quantities: Quantities = field(default_factory=Quantities)
    _generators: dict[tuple[int, torch.device], torch.Generator] = field(default_factory=dict)

    @property
    def _device(self) -> torch.device:
        _, device = self.layout.kinds[0]
        return device

    def seeding_global_generators(self) -> AbstractContextManager[None]:
        """Return a context in which the generators of PyTorch, NumPy and `random` are those of this call."""
        if self.seed is None:
            return nullcontext()
        replica = self.replicas if isinstance(self.replicas, int) else ALL_REPLICAS
        return seeded(combine(self.seed, Purpose.ALGORITHM, self.phase, self.step, replica), device=self._device)

    def replica_index(self) -> Tensor:
        """Return the index of each replica in a last dimension of length 1."""
        return accelerator.to_device(torch.tensor(self.replicas, device="cpu").unsqueeze(-1), self._device)

    def draw(self, function: Callable[..., Tensor], shared: bool, device: torch.device | str | None) -> Tensor:
        """Call `function(generator=…)` with the shared generator, or with that of each replica."""
        source = torch.device("cpu" if device is None else device)
        replicas = ALL_REPLICAS if shared else self.replicas
        with source:
            if isinstance(replicas, int):
                values = function(generator=self._generator(replicas, source))
            else:
                values = torch.stack([function(generator=self._generator(replica, source)) for replica in replicas])
        return accelerator.to_device(values, self._device) if device is None else values

    def _generator(self, replica: int, device: torch.device) -> torch.Generator:
        if (replica, device) not in self._generators:
            seed = combine(self.seed or 0, Purpose.DRAW, self.phase, self.step, replica)
            self._generators[replica, device] = torch.Generator(device).manual_seed(seed)
        return self._generators[replica, device]

    def unflatten(self, buffers: Buffers) -> list[Tensor]:
        """Return a view of each parameter's values, with the leading dimensions of its buffer."""
        lengths = [buffer.shape[-1] for buffer in buffers]
        expected = self.layout.lengths
        # The gradients of a centralized algorithm have flags behind their values.
        if len(lengths) != len(expected) or any(have < need for have, need in zip(lengths, expected, strict=True)):
            raise ValueError(f"local.unflatten needs buffers like x, of lengths {expected}, but got {lengths}.")
        views = []
        # Tied parameters have the same slot.
        for slot in dict.fromkeys(self.layout.slots):
            values = buffers[slot.buffer][..., slot.offset : slot.end]
            strides = [stride * values.stride(-1) for stride in slot.stride]
            views.append(values.as_strided((*values.shape[:-1], *slot.shape), (*values.stride()[:-1], *strides)))
        return views

    def record(self, name: str, value: Any) -> None:
        """Add a value to a quantity."""
        self.quantities.add(name, value, (self.replicas,) if isinstance(self.replicas, int) else self.replicas)
