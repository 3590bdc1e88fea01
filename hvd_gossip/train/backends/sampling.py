"""The samples of each replica and their order: a function of seed, epoch, rank and size."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import islice
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import BatchSampler, DistributedSampler, Sampler

from hvd_gossip.balance.order import shuffled
from hvd_gossip.graphs.seeds import hash64
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.base import skew_labels
from hvd_gossip.train.options import DataConfig
from hvd_gossip.utils.tensors import as_array

__all__ = [
    "Batches",
    "DirichletSampler",
    "DynamicBatchSampler",
    "ExactSampler",
    "PaddedSampler",
    "count_batches",
    "cut_batch",
]

FEISTEL_ROUNDS = 6
MAX_SHUFFLED = 4_000_000
"""Shuffling the 34 million windows of 2,000 hours of speech would take every rank seconds and 0.3 GB in each epoch."""


def epoch_order(order_of: Callable[[int], np.ndarray], count: int, length: int, epoch: int) -> np.ndarray:
    """Return the samples of an epoch, which continues in the passes over the data where the last one ended.

    Args:
        order_of: returns the order of a pass, given its number.
        count: the number of samples in a pass.
        length: the number of samples in an epoch.
        epoch: counted from 0.

    Example:
        >>> epoch_order(lambda number: np.arange(3) + 10 * number, 3, length=2, epoch=1).tolist()
        [2, 10]
    """
    first, start = divmod(epoch * length, count)
    passes = range(first, first + math.ceil((start + length) / count))
    return np.concatenate([order_of(number) for number in passes])[start : start + length]


class DirichletSampler(Sampler[int]):
    """Shards skewed by label: of each label, a replica gets a part drawn from a symmetric Dirichlet distribution.

    Every sample belongs to exactly one replica. Shards differ in size and may be empty.

    Args:
        labels: int64 of shape [samples].
        concentration: large for even shards, small for strong skew.
        size: the number of replicas.
        rank: this replica.
        seed: determines the shards and, with the epoch, their order.
        length: the number of samples in this replica's epoch (default: its shard).

    Source: Hsu, Qi and Brown, Measuring the Effects of Non-Identical Data Distribution for Federated Visual
    Classification (2019), arXiv:1909.06335.
    """

    def __init__(
        self, labels: Tensor, concentration: float, size: int, rank: int, seed: int, length: int | None = None
    ) -> None:
        generator = np.random.Generator(np.random.PCG64([seed, 0]))
        shard: list[np.ndarray] = []
        order = np.argsort(as_array(labels), axis=None, kind="stable")
        _, counts = np.unique(as_array(labels), return_counts=True)
        for members in map(generator.permutation, np.split(order, counts.cumsum()[:-1])):
            parts = generator.dirichlet(np.full(size, concentration)).cumsum()[:-1]
            bounds = np.r_[0, np.round(parts * len(members)).astype(int), len(members)]
            shard.append(members[bounds[rank] : bounds[rank + 1]].copy())
        self.indices = np.concatenate(shard)
        self.seed, self.rank, self.epoch = seed, rank, 0
        self._length = length if length and len(self.indices) else len(self.indices)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch, which determines the order."""
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        return map(int, epoch_order(self._shuffle, len(self.indices), len(self), self.epoch) if len(self) else ())

    def _shuffle(self, number: int) -> np.ndarray:
        return np.random.Generator(np.random.PCG64([self.seed, 1, self.rank, number])).permutation(self.indices)

    def __len__(self) -> int:
        return self._length


@lru_cache(maxsize=1)
def shuffled_once(count: int, seed: int, length: int, epoch: int) -> np.ndarray:
    """Return an `epoch_order` whose passes are those of torch's DistributedSampler."""
    return epoch_order(lambda number: shuffled(count, seed + number), count, length, epoch)


def permuted(positions: np.ndarray, count: int, seed: int) -> np.ndarray:
    """Return some entries of a pseudorandom permutation of `range(count)`, without computing the others.

    A Feistel network permutes the cells of a square. It is applied again to those that land beyond `count`.

    Example:
        >>> sorted(permuted(np.arange(7), 7, seed=1).tolist())
        [0, 1, 2, 3, 4, 5, 6]
    """
    side = np.uint64(math.isqrt(count) + 1)
    keys = hash64(np.arange(seed * FEISTEL_ROUNDS, (seed + 1) * FEISTEL_ROUNDS, dtype=np.uint64))
    shifts = hash64(keys[:, None] + np.arange(side, dtype=np.uint64)) % side
    result = positions.astype(np.uint64)
    pending = np.arange(len(result))
    while len(pending):
        row, column = np.divmod(result[pending], side)
        for shift in shifts:
            row, column = column, (row + shift[column]) % side
        result[pending] = row * side + column
        pending = pending[result[pending] >= count]
    return result


class PaddedSampler(DistributedSampler):
    """The shards of torch's DistributedSampler, for which the replicas of a process shuffle the samples only once.

    Attributes:
        is_lazy: whether to use another order, of which each replica computes only its own part.
        count: the number of samples in a pass, if the dataset only gives the length of an epoch.
    """

    is_lazy = False
    count = 0

    def __iter__(self) -> Iterator[int]:
        length = len(self.dataset)  # type: ignore[arg-type]
        count = self.count or length
        positions = np.arange(self.rank, self.total_size, self.num_replicas) % length
        if not self.is_lazy:
            return map(int, shuffled_once(count, self.seed, length, self.epoch)[positions])
        passes, positions = np.divmod(self.epoch * length + positions, count)
        for number in np.unique(passes).tolist():
            positions[passes == number] = permuted(positions[passes == number], count, self.seed + number)
        return map(int, positions)


class ExactSampler(PaddedSampler):
    """The shards of torch's DistributedSampler without the samples that it repeats to make them equally long.

    Example:
        >>> shards = [list(ExactSampler(range(5), num_replicas=3, rank=rank)) for rank in range(3)]
        >>> sorted(map(len, shards)), sorted(sum(shards, []))
        ([1, 2, 2], [0, 1, 2, 3, 4])
    """

    def __iter__(self) -> Iterator[int]:
        return islice(super().__iter__(), len(self))

    def __len__(self) -> int:
        return len(range(self.rank, len(self.dataset), self.num_replicas))  # type: ignore[arg-type]


def count_batches(samples: int, batch_size: int, minimum: int) -> int:
    """Return the number of batches, if a last one with fewer than `minimum` samples joins the one before it."""
    whole, rest = divmod(samples, batch_size)
    return whole + (rest >= (minimum if whole else 1))


def cut_batch(order: np.ndarray, number: int, batch_size: int, minimum: int) -> list[int]:
    """Return one of the batches of `count_batches`; samples that are too few for any batch are repeated.

    Example:
        >>> cut_batch(np.arange(5), 1, 2, minimum=2), cut_batch(np.array([7]), 0, 2, minimum=2)
        ([2, 3, 4], [7, 7])
    """
    is_last = number == count_batches(len(order), batch_size, minimum) - 1
    batch = order[number * batch_size : None if is_last else (number + 1) * batch_size].tolist()
    return batch * -(-minimum // len(batch))


class DynamicBatchSampler(Sampler[list[int]]):
    """Batches that replicas take from one shared order, so that fast ones take more; each sample once an epoch.

    Args:
        samples: the number of samples.
        batch_size: samples in a batch; the last one may be smaller.
        take: return the number of the next batch of an epoch that nobody has taken, from 0.
        seed: determines, with the epoch, the order.
        minimum: a last batch with fewer samples joins the one before it.
        length: the number of samples in an epoch (default: all).

    Example:
        >>> numbers = iter(range(3))
        >>> batches = DynamicBatchSampler(5, 2, lambda epoch: next(numbers, 3), seed=1)
        >>> sorted(sum(batches, []))
        [0, 1, 2, 3, 4]
    """

    def __init__(
        self,
        samples: int,
        batch_size: int,
        take: Callable[[int], int],
        seed: int,
        minimum: int = 1,
        length: int | None = None,
    ) -> None:
        self._minimum = minimum
        self._length = length or samples
        self._samples, self._batch_size, self._take, self._seed = samples, batch_size, take, seed
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch, which determines the order."""
        self.epoch = epoch

    def __iter__(self) -> Iterator[list[int]]:
        order = epoch_order(self._shuffle, self._samples, self._length, self.epoch)
        while (number := self._take(self.epoch)) < len(self):
            yield cut_batch(order, number, self._batch_size, self._minimum)

    def _shuffle(self, number: int) -> np.ndarray:
        return np.random.Generator(np.random.PCG64([self._seed, 2, number])).permutation(self._samples)

    def __len__(self) -> int:
        return count_batches(self._length, self._batch_size, self._minimum)


class ResumableBatchSampler(BatchSampler):
    """Batches of a sampler, without the first ones of an epoch that were used before.

    Attributes:
        start: how many batches are left out.
        minimum: a last batch with fewer samples joins the one before it.

    Example:
        >>> batches = ResumableBatchSampler(range(5), batch_size=2, drop_last=False)
        >>> batches.start = 1
        >>> list(batches), len(batches)
        ([[2, 3], [4]], 3)
    """

    start, minimum = 0, 1

    def __iter__(self) -> Iterator[list[int]]:
        # A list would take five times the memory, which matters with millions of samples.
        order = np.fromiter(self.sampler, np.int64)
        return (cut_batch(order, number, self.batch_size, self.minimum) for number in range(self.start, len(self)))

    def __len__(self) -> int:
        return count_batches(len(self.sampler), self.batch_size, self.minimum)  # type: ignore[arg-type]


class Batches:
    """The samples in the steps of one replica, epoch by epoch. With accumulation, a reader divides them further.

    Args:
        task: whose training set it is.
        config: batch size and skew.
        size: the number of replicas.
        rank: this replica.
        seed: determines shards and order.
        is_exact: whether shards may differ by a sample in length, rather than repeat samples.
        take: of a `DynamicBatchSampler`, to take batches from an order that all replicas share.
        length: the number of samples in an epoch of all replicas (default: the training set).

    Raises:
        ValueError: skewed shards of samples without labels.
    """

    def __init__(
        self,
        task: Task,
        config: DataConfig,
        size: int,
        rank: int,
        seed: int,
        is_exact: bool = False,
        take: Callable[[int], int] | None = None,
        length: int | None = None,
    ) -> None:
        self.replicas, self.rank, self.seed = size, rank, seed
        self.batch_size = config.step_samples
        count = len(task.train)
        self.sampler: DirichletSampler | DistributedSampler | DynamicBatchSampler
        if config.dirichlet is not None:
            own_length = length and math.ceil(length / size)
            self.sampler = DirichletSampler(skew_labels(task), config.dirichlet, size, rank, seed, own_length)
        elif take is not None:
            self.sampler = DynamicBatchSampler(count, self.batch_size, take, seed, task.min_batch_size, length)
        else:
            kind = ExactSampler if is_exact else PaddedSampler
            self.sampler = kind(range(length or count), num_replicas=size, rank=rank, seed=seed)  # type: ignore[arg-type]
            self.sampler.count = count
            self.sampler.is_lazy = bool(task.recipe.seed_batches or length) and count > MAX_SHUFFLED
        self._batch_sampler: Any = self.sampler
        if not isinstance(self.sampler, DynamicBatchSampler):
            self._batch_sampler = ResumableBatchSampler(self.sampler, self.batch_size, drop_last=False)
            self._batch_sampler.minimum = task.min_batch_size

    def __len__(self) -> int:
        return len(self._batch_sampler)

    def indices(self, epoch: int) -> list[list[int]]:
        """Return the samples of the batches of one epoch."""
        return list(self.epoch(epoch))

    def epoch(self, epoch: int, start: int = 0) -> Iterator[list[int]]:
        """Return the batches of one epoch, without the first `start`; of a shared order those that are left."""
        self.sampler.set_epoch(epoch)
        self._batch_sampler.start = start
        return iter(self._batch_sampler)
