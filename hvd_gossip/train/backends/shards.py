"""The batches of this process's replicas as their models see them: of one on a rank, of all in the simulator."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, cycle, islice

import torch
from torch import Tensor

from hvd_gossip.train.backends.sampling import Batches
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils import accelerator

__all__ = ["Batch", "Shards"]

Batch = tuple[Tensor, Tensor]

CALIBRATION_SAMPLES = 512
"""For BatchNorm's statistics of the averaged model: of all replicas together, as far as there are."""


class Shards:
    """One batch of each replica of this process in each step.

    Args:
        setup: of the run.
        device: where the batches go.
        size: the number of all replicas.
        own: those of this process.
        take: of a `DynamicBatchSampler`, to train on an order that all replicas share.

    Attributes:
        size: the number of replicas among which the samples are divided.
        batches: of each replica's shard, epoch by epoch.
        lengths: how many batches each replica has in this epoch.
        taken: how many each replica has taken of them, as far as it had one left.
        generators: the random numbers of each replica's augmentation.
    """

    def __init__(
        self, setup: Setup, device: torch.device, size: int, own: range, take: Callable[[int], int] | None = None
    ) -> None:
        self._task, self._data, self._seed = setup.task, setup.config.data, setup.config.seed
        self._device, self._take, self._is_exact = device, take, setup.algorithm.asynchronous
        self.taken = 0
        self.divide(size, own)
        self.seed(own)

    def divide(self, size: int, own: range) -> None:
        """Divide the samples among so many replicas."""
        self.size = size
        self.batches = [self._build(replica) for replica in own]
        # Statistics of BatchNorm are taken from shards: of a shared order nothing is left.
        self._trained = [self._build(replica, self._take) for replica in own] if self._take else self.batches
        self.lengths = [len(batches) for batches in self._trained]

    def _build(self, replica: int, take: Callable[[int], int] | None = None) -> Batches:
        return Batches(self._task, self._data, self.size, replica, self._seed, self._is_exact, take)

    def seed(self, own: range) -> None:
        """Give each replica the random numbers by which its inputs are augmented."""
        self.generators = [torch.Generator().manual_seed(self._seed + 2_000_003 * (replica + 1)) for replica in own]

    def random_states(self) -> list[Tensor]:
        """Return the state of each replica's augmentation."""
        return [generator.get_state() for generator in self.generators]

    def set_random_states(self, states: Sequence[Tensor]) -> None:
        """Continue where `random_states` were taken."""
        for generator, state in zip(self.generators, states, strict=True):
            generator.set_state(state)

    def start(self, epoch: int, step: int) -> None:
        """Start the replicas' passes over their shards, or go on after so many steps of them."""
        self._epoch, self.taken = epoch, step
        self._streams = {batches.rank: batches.epoch(epoch, step) for batches in self._trained}
        # For each living replica, also of other processes: the batches that it has got from dead ones.
        self._dealt: dict[int, list[list[int]]] = {replica: [] for replica in range(self.size)}

    def load(self) -> list[Batch | None]:
        """Return the next batch of each replica, or None for one that has none left."""
        self.taken += 1
        return [self.augment(next(stream, None), row) for row, stream in enumerate(self._streams.values())]

    def augment(self, batch: Batch | None, row: int) -> Batch | None:
        """Return a batch of a replica as its model sees it in training."""
        if batch is None:
            return None
        return self._inputs(batch, self.generators[row]), accelerator.to_device(batch[1], self._device)

    def _inputs(self, batch: Batch, generator: torch.Generator) -> Tensor:
        augment = self._task.augment
        inputs = batch[0] if augment is None else augment(batch[0], generator)
        return accelerator.to_device(inputs, self._device)

    @property
    def living(self) -> int:
        """The number of replicas that have begun this epoch and are not lost."""
        return len(self._dealt)

    def lose(self, dead: Sequence[int], taken: int) -> int:
        """Deal what replicas have left of this epoch when they die, if at all; every process deals alike.

        Args:
            dead: which of the replicas that were left before.
            taken: the number of batches that each of them has taken.

        Returns:
            The most batches that one of the others gets.
        """
        before, lengths = list(self._dealt), dict(zip(self._streams, self.lengths, strict=True))
        left: list[list[int]] = []
        for replica in (before[index] for index in dead):
            self._streams.pop(replica, None)
            dealt = self._dealt.pop(replica)
            if self._data.on_failure == "deal":
                left += (self._build(replica).indices(self._epoch) + dealt)[taken:]
        parts = {replica: left[index :: self.living] for index, replica in enumerate(self._dealt)}
        for replica, part in parts.items():
            self._dealt[replica] += part
            if replica in self._streams:
                self._streams[replica] = chain(self._streams[replica], self.batches[0].load(part))
        self.lengths = [lengths[replica] + len(parts[replica]) for replica in self._streams]
        return max(map(len, parts.values()))

    def all_inputs(self, epoch: int) -> Iterator[Iterator[Tensor]]:
        """Yield the inputs of a whole epoch, replica by replica."""
        # After a death there are more shards than replicas, until the next epoch begins.
        for batches, generator in zip(self.batches, cycle(self.generators)):
            yield map(partial(self._inputs, generator=generator), batches.epoch(epoch))

    def first_inputs(self, epoch: int) -> Iterator[list[Tensor]]:
        """Yield the first inputs of an epoch, replica by replica, for BatchNorm's statistics in an evaluation."""
        for batches in self.batches:
            # Training has a generator of its own, which an evaluation must not advance.
            generator = torch.Generator().manual_seed(self._seed + 3_000_017 * (batches.rank + 1) + epoch)
            count = -(-CALIBRATION_SAMPLES // (self.size * batches.batch_size))
            yield [self._inputs(batch, generator) for batch in islice(batches.epoch(epoch), count)]
