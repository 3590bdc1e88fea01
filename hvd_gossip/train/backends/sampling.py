"""The samples of each replica and their order: a function of seed, epoch, rank and size."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial

import numpy as np
from torch import Tensor
from torch.utils.data import Sampler

from hvd_gossip.balance.order import shuffled
from hvd_gossip.graphs.seeds import hash64
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.base import skew_labels
from hvd_gossip.train.options import DataConfig
from hvd_gossip.utils.tensors import as_array

__all__ = ["Batches", "DirichletSampler", "count_batches", "cut_batch"]

FEISTEL_ROUNDS = 6
MAX_SHUFFLED = 4_000_000
"""Shuffling the 34 million windows of 2,000 hours of speech would take every rank seconds and 0.3 GB in each epoch."""
BLOCK_SAMPLES = 1 << 20
"""An epoch's order is computed for about this many samples of all replicas at a time."""

Order = Callable[[int, range], np.ndarray]
"""Returns the samples at some consecutive positions of an epoch, given the epoch and the positions."""


def epoch_order(
    order_of: Callable[[int], np.ndarray], count: int, length: int, epoch: int, positions: range
) -> np.ndarray:
    """Return some samples of an epoch, which continues in the passes over the data where the last one ended.

    Args:
        order_of: returns the order of a pass, given its number.
        count: the number of samples in a pass.
        length: the number of samples in an epoch.
        epoch: counted from 0.
        positions: consecutive ones within the epoch.

    Example:
        >>> epoch_order(lambda number: np.arange(3) + 10 * number, 3, 2, 1, range(2)).tolist()
        [2, 10]
    """
    start = epoch * length + positions.start
    stop = start + len(positions)
    passes = range(start // count, -(-stop // count))
    return np.concatenate([order_of(k)[max(0, start - k * count) : stop - k * count] for k in passes])


class EpochSampler(Sampler[int]):
    """The samples of an epoch, given their `Order` and their number."""

    def __init__(self, order: Order, length: int) -> None:
        self.order = order
        self._length = length
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch, which determines the order."""
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        for start in range(0, self._length, BLOCK_SAMPLES):
            yield from self.order(self.epoch, range(self._length)[start : start + BLOCK_SAMPLES]).tolist()

    def __len__(self) -> int:
        return self._length


class DirichletSampler(EpochSampler):
    """Shards skewed by label: of each label, a replica gets a part drawn from a symmetric Dirichlet distribution.

    Every sample belongs to exactly one replica, and shards differ in size. A replica that would get no sample takes
    half of the largest class of the largest shard.

    Args:
        labels: int64 of shape [samples].
        concentration: large for even shards, small for strong skew.
        size: the number of replicas.
        rank: this replica.
        seed: determines the shards and, with the epoch, their order.
        length: the number of samples in this replica's epoch (default: its shard).
        allows_empty: whether a shard may stay empty, as in runs of earlier releases.

    Source: Hsu, Qi and Brown, Measuring the Effects of Non-Identical Data Distribution for Federated Visual
    Classification (2019), arXiv:1909.06335.
    """

    def __init__(
        self,
        labels: Tensor,
        concentration: float,
        size: int,
        rank: int,
        seed: int,
        length: int | None = None,
        allows_empty: bool = False,
    ) -> None:
        generator = np.random.Generator(np.random.PCG64([seed, 0]))
        order = np.argsort(as_array(labels), axis=None, kind="stable")
        _, totals = np.unique(as_array(labels), return_counts=True)
        classes = []
        counts = np.zeros((len(totals), size), np.int64)
        for row, members in zip(counts, np.split(order, totals.cumsum()[:-1]), strict=True):
            classes.append(generator.permutation(members))
            parts = generator.dirichlet(np.full(size, concentration)).cumsum()[:-1]
            row[:] = np.diff(np.r_[0, np.round(parts * len(members)).astype(int), len(members)])
        if not allows_empty:
            fill_empty_shards(counts)
        shard = [members[row[:rank].sum() :][: row[rank]] for members, row in zip(classes, counts, strict=True)]
        self.indices = np.concatenate(shard)
        self._samples_before = int(counts[:, :rank].sum())
        self._all_samples = len(order)
        self._shuffle = partial(shuffled_by, self.indices, seed, 1, rank)
        count = len(self.indices)
        length = count and (length or count)
        super().__init__(partial(epoch_order, self._shuffle, count, length), length)

    def share_of(self, total: int) -> int:
        """Return this replica's part of a number that is divided in proportion to the sizes of the shards."""
        end = self._samples_before + len(self.indices)
        return total * end // self._all_samples - total * self._samples_before // self._all_samples

    def in_proportion(self, total: int) -> EpochSampler:
        """Return this replica's part of `total` samples that represent the training set, or of all of its samples."""
        length = self.share_of(min(total, self._all_samples))
        return EpochSampler(partial(epoch_order, self._shuffle, len(self.indices), length), length)


def fill_empty_shards(counts: np.ndarray) -> None:
    """Change the numbers of samples, of shape [classes, replicas], so that no shard is empty."""
    sizes = counts.sum(axis=0)
    for replica in np.flatnonzero(sizes == 0):
        largest = sizes.argmax()
        label = counts[:, largest].argmax()
        moved = -(-counts[label, largest] // 2) if sizes[largest] > 1 else 0
        counts[label, [largest, replica]] += -moved, moved
        sizes[[largest, replica]] += -moved, moved


def shuffled_by(samples: np.ndarray | int, *seeds: int) -> np.ndarray:
    """Return these samples, or the first this many, in the order that some seeds give."""
    return np.random.Generator(np.random.PCG64(seeds)).permutation(samples)


shuffled_pass = lru_cache(maxsize=1)(shuffled)
"""A pass may last for many blocks."""


@lru_cache(maxsize=2)
def shuffled_once(count: int, seed: int, length: int, epoch: int, positions: range) -> np.ndarray:
    """Return an `epoch_order` whose passes are those of torch's DistributedSampler, once for all replicas."""
    return epoch_order(lambda number: shuffled_pass(count, seed + number), count, length, epoch, positions)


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


def even_shard(
    count: int, length: int, shard: range, seed: int, is_lazy: bool, epoch: int, positions: range
) -> np.ndarray:
    """Return some samples of a replica's epoch. Positions beyond the end of the epoch repeat its first samples.

    Args:
        count: the number of samples in a pass.
        length: the number of samples in an epoch of all replicas.
        shard: the positions of one replica in the epoch of all.
        seed: determines the order of each pass.
        is_lazy: whether to use an order of which a replica computes only its part, and not that of DistributedSampler.
        epoch: counted from 0.
        positions: consecutive ones within the shard.
    """
    size = shard.step
    own = shard.start + size * np.arange(positions.start, positions.stop)
    if not is_lazy:
        # These ranges are the same for all replicas.
        block = range(length)[positions.start * size : positions.stop * size]
        inside = shuffled_once(count, seed, length, epoch, block)[own[own < length] - block.start]
        if own[-1] < length:
            return inside
        return np.append(inside, shuffled_once(count, seed, length, epoch, range(length)[:size])[own[-1] % length])
    passes, own = np.divmod(epoch * length + own % length, count)
    for number in np.unique(passes).tolist():
        own[passes == number] = permuted(own[passes == number], count, seed + number)
    return own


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


class Batches:
    """The samples in the steps of one replica, epoch by epoch. With accumulation, a reader divides them further.

    Args:
        task: whose training set it is.
        config: batch size and skew.
        size: the number of replicas.
        rank: this replica.
        seed: determines shards and order.
        is_exact: whether shards may differ by a sample in length, rather than repeat samples.
        is_shared: whether these are the batches of all replicas, from which fast ones take more.
        length: the number of samples in an epoch of all replicas (default: the training set).
        allows_empty: as for `DirichletSampler`.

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
        is_shared: bool = False,
        length: int | None = None,
        allows_empty: bool = False,
    ) -> None:
        self.rank = rank
        self.batch_size = config.step_samples
        self._minimum = task.min_batch_size
        self._block_batches = max(1, BLOCK_SAMPLES // (self.batch_size * (1 if is_shared else size)))
        count = len(task.train)
        total = length or count
        self.sampler: EpochSampler
        if config.dirichlet is not None:
            own_length = length and math.ceil(length / size)
            labels = skew_labels(task)
            self.sampler = DirichletSampler(labels, config.dirichlet, size, rank, seed, own_length, allows_empty)
        elif is_shared:
            shuffle = lru_cache(maxsize=1)(partial(shuffled_by, count, seed, 2))
            self.sampler = EpochSampler(partial(epoch_order, shuffle, count, total), total)
        else:
            positions = range(rank, total if is_exact else math.ceil(total / size) * size, size)
            is_lazy = bool(task.recipe.seed_batches or length) and count > MAX_SHUFFLED
            self.sampler = EpochSampler(partial(even_shard, count, total, positions, seed, is_lazy), len(positions))

    def __len__(self) -> int:
        return count_batches(len(self.sampler), self.batch_size, self._minimum)

    def with_sampler(self, sampler: EpochSampler) -> Batches:
        """Return batches of the same size from other samples."""
        other = copy.copy(self)
        other.sampler = sampler
        return other

    def indices(self, epoch: int) -> list[list[int]]:
        """Return the samples of the batches of one epoch."""
        return list(self.epoch(epoch))

    def epoch(self, epoch: int, start: int = 0) -> Iterator[list[int]]:
        """Return the batches of one epoch, without the first `start`."""
        return self.select(epoch, range(start, len(self)))

    def select(self, epoch: int, numbers: Iterable[int]) -> Iterator[list[int]]:
        """Return the batches of one epoch that have these numbers."""
        length = len(self.sampler)
        step = self._block_batches * self.batch_size
        last = (len(self) - 1) // self._block_batches
        loaded = None
        for number in numbers:
            block, within = divmod(number, self._block_batches)
            if block != loaded:
                # The last batch may have taken over a few samples beyond its block.
                order = self.sampler.order(epoch, range(block * step, length if block == last else (block + 1) * step))
                loaded = block
            yield cut_batch(order, within, self.batch_size, self._minimum)
