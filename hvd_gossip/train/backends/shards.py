"""The batches of this process's replicas as their models see them: of one on a rank, of all in the simulator."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, cycle, islice, repeat, takewhile, zip_longest
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.tasks.datasets import augmented
from hvd_gossip.train.backends.accumulation import MicroBatches
from hvd_gossip.train.backends.label_weights import Count
from hvd_gossip.train.backends.loading import Batch, BatchKey, Loader
from hvd_gossip.train.backends.sampling import Batches, DirichletSampler
from hvd_gossip.train.records.wall_time import Seconds
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.batches import map_tensors
from hvd_gossip.utils.seeding import Purpose

__all__ = ["Shards"]

CALIBRATION_SAMPLES = 512
"""For BatchNorm's statistics of the averaged model: of all replicas together, as far as there are."""


class Shards:
    """One batch of each replica of this process in each step.

    Args:
        setup: of the run.
        loader: reads the batches.
        device: where they go.
        size: the number of all replicas.
        own: those of this process.
        take: returns the number of an epoch's next free batch, if all replicas share one order.

    Attributes:
        size: the number of replicas among which the samples are divided.
        batches: of each replica's shard, epoch by epoch.
        lengths: how many batches each replica has in this epoch.
        taken: how many each replica has taken of them, as far as it had one left.
        generators: the random numbers of each replica's augmentation, unless the recipe seeds each batch.
        prefetched: the batches that this process has taken from a shared order, but has not used yet.
        counts: the labels of each replica's newest batch.
        waiting: the time for which training has waited for data.
    """

    def __init__(
        self,
        setup: Setup,
        loader: Loader,
        device: torch.device,
        size: int,
        own: range,
        take: Callable[[int], int] | None = None,
    ) -> None:
        self._task, self._data, self._seed = setup.task, setup.config.data, setup.config.seed
        self._epoch_samples = setup.epoch_samples
        self._allows_empty = not setup.conventions.fills_skewed_batches
        self._loader = loader
        self._uploads = accelerator.Uploads(device)
        self._take = take
        self._is_exact = setup.algorithm.asynchronous
        self._augment = None if setup.task.recipe.seed_batches else setup.task.augment
        self._seeds = setup.seeds
        self.waiting = Seconds()
        self.prefetched: deque[list[int]] = deque()
        self.counts: dict[int, Count] = {}
        self.taken = 0
        self.divide(size, own)
        self.seed(own)

    def divide(self, size: int, own: range) -> None:
        """Divide the samples among so many replicas."""
        self.size = size
        self.batches = [self.build(replica) for replica in own]
        # Statistics of BatchNorm are taken from shards: of a shared order nothing is left.
        self._trained = [self.build(replica, is_shared=True) for replica in own] if self._take else self.batches
        self.lengths = [len(batches) for batches in self._trained]

    def divide_among(self, size: int, rank: int) -> None:
        """After an epoch, let the shards of the living ranks cover the whole training set again."""
        if size != self.size:
            self.divide(size, range(rank, rank + 1))

    def build(self, replica: int, is_shared: bool = False) -> Batches:
        """Return the batches of a replica, or those that all share."""
        build = partial(Batches, self._task, self._data, self.size, replica, self._seed, self._is_exact, is_shared)
        return build(self._epoch_samples, self._allows_empty)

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
        self._own = list(self._trained)
        # For each living replica, also of other processes: the batches that it has got from dead ones.
        self._dealt: dict[int, list[list[int]]] = {replica: [] for replica in range(self.size)}
        self._positions = {batches.rank: min(step, len(batches)) for batches in self._own}
        self._restart_loader()

    def _restart_loader(self) -> None:
        """Ask for the rest of the epoch, step by step and replica by replica."""
        with self.waiting:
            if self._take:
                order: Iterable[list[int]] = chain(list(self.prefetched), self._take_shared())
            else:
                order = filter(None, chain.from_iterable(zip_longest(*map(self._remaining, self._own))))
            self._stream = self._loader.load(map(BatchKey, order, repeat(self._epoch)))

    def _remaining(self, batches: Batches) -> Iterator[list[int]]:
        position = self._positions[batches.rank]
        dealt = self._dealt[batches.rank][max(0, position - len(batches)) :]
        return chain(batches.epoch(self._epoch, position), dealt)

    def _take_shared(self) -> Iterator[list[int]]:
        assert self._take
        [shared] = self._own
        numbers = takewhile(lambda number: number < len(shared), map(self._take, repeat(self._epoch)))
        for indices in shared.select(self._epoch, numbers):
            self.prefetched.append(indices)
            yield indices

    def load(self) -> list[Batch | None]:
        """Return the next batch of each replica, or None for one that has none left."""
        self.taken += 1
        self.counts = {}
        with self.waiting:
            return [
                self.prepare(self._next(batches), row, self._epoch, self.taken) for row, batches in enumerate(self._own)
            ]

    def _next(self, batches: Batches) -> Batch | None:
        if self._positions[batches.rank] == len(batches) + len(self._dealt[batches.rank]):
            return None
        self._positions[batches.rank] += 1
        batch = next(self._stream, None)
        if self.prefetched:
            self.prefetched.popleft()
        return batch

    def prepare(self, batch: Batch | None, row: int, epoch: int, step: int) -> Batch | None:
        """Return a batch of the loader as the model of a replica sees it in one step of an epoch."""
        if batch is None:
            self.counts[row] = Count(0, 0)
            return None
        position = (self.batches[row].rank, epoch, step)
        if not isinstance(batch, MicroBatches):
            self.counts[row] = Count()
            return self._prepare(batch, row, *position)
        self.counts[row] = batch.total
        if self._data.step_samples == self._data.batch_size:
            return self._prepare(batch.batches[0], row, *position)
        parts = [self._prepare(part, row, *position, number) for number, part in enumerate(batch.batches)]
        return parts, batch.weights

    def _prepare(self, batch: Batch, row: int, *position: int) -> Batch:
        return self._inputs(batch, self.generators[row], *position), map_tensors(self._uploads.copy, batch[1])

    def _inputs(self, batch: Batch, generator: torch.Generator, *position: int) -> Any:
        inputs = batch[0]
        if self._augment is not None:
            # Many transforms ignore the generator that they are given.
            with self._seeds.use(Purpose.AUGMENTATION, *position):
                inputs = augmented(inputs, self._augment, generator)
        return map_tensors(self._uploads.copy, inputs)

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
        before = list(self._dealt)
        left: list[list[int]] = []
        for replica in (before[index] for index in dead):
            dealt = self._dealt.pop(replica)
            if self._data.on_failure == "deal":
                left += (self.build(replica).indices(self._epoch) + dealt)[taken:]
        parts = {replica: left[index :: self.living] for index, replica in enumerate(self._dealt)}
        for replica, part in parts.items():
            self._dealt[replica] += part
        self._follow_dealt()
        return max(map(len, parts.values()))

    def _follow_dealt(self) -> None:
        self._own = [batches for batches in self._own if batches.rank in self._dealt]
        self.lengths = [len(batches) + len(self._dealt[batches.rank]) for batches in self._own]
        self._restart_loader()

    def dealt_state(self) -> dict[str, Any]:
        """Return how the batches of this epoch are divided after a death."""
        return {"size": self.size, "dealt": self._dealt, "positions": self._positions}

    def resume_dealt(self, epoch: int, step: int, state: dict[str, Any]) -> None:
        """Go on where `dealt_state` was taken, in a process that has all replicas."""
        self.divide(state["size"], range(state["size"]))
        self.start(epoch, step)
        self._dealt = state["dealt"]
        self._positions = state["positions"]
        self._follow_dealt()

    def all_inputs(self, epoch: int) -> Iterator[Iterator[Any]]:
        """Yield the inputs of a whole epoch, replica by replica, for BatchNorm's statistics of the final model."""
        # After a death there are more shards than replicas, until the next epoch begins.
        for (batches, _), generator in zip(self._calibration(), cycle(self.generators)):
            loaded = self._loader.load(map(BatchKey, batches.epoch(epoch), repeat(epoch)))
            yield self._inputs_of(loaded, generator, batches.rank, epoch)

    def first_keys(self, epoch: int) -> Iterator[BatchKey]:
        """Yield the first batches of an epoch, replica by replica, for BatchNorm's statistics in an evaluation."""
        for batches, count in self._calibration():
            yield from map(BatchKey, batches.epoch(epoch), repeat(epoch, count))

    def first_inputs(self, epoch: int, loaded: Iterator[Batch]) -> Iterator[list[Any]]:
        """Yield the inputs of each replica, from batches that begin with those of `first_keys`."""
        for batches, count in self._calibration():
            # Training has a generator of its own, which an evaluation must not advance.
            generator = torch.Generator().manual_seed(self._seed + 3_000_017 * (batches.rank + 1) + epoch)
            yield list(self._inputs_of(islice(loaded, count), generator, batches.rank, epoch))

    def _inputs_of(self, loaded: Iterable[Batch], generator: torch.Generator, rank: int, epoch: int) -> Iterator[Any]:
        batches = chain.from_iterable(step.batches if isinstance(step, MicroBatches) else [step] for step in loaded)
        for step, batch in enumerate(batches, start=1):
            yield self._inputs(batch, generator, rank, epoch, step)

    def _calibration(self) -> Iterator[tuple[Batches, int]]:
        """Yield each replica's batches for BatchNorm's statistics, and how many of them an evaluation takes."""
        for batches in self.batches:
            count = -(-CALIBRATION_SAMPLES // (self.size * batches.batch_size))
            sampler = batches.sampler
            if isinstance(sampler, DirichletSampler) and self._epoch_samples:
                # Training repeats small shards and cuts large ones, which would misrepresent the training set.
                batches = batches.with_sampler(sampler.in_proportion(self._epoch_samples))
                count = sampler.share_of(count * self.size)
            yield batches, min(count, len(batches))
