"""The loader that divides each global batch by the speeds of the ranks."""

from __future__ import annotations

import math
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from functools import cache, partial
from itertools import count
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from hvd_gossip.balance.mistakes import Lengths, Mistakes, check_rest, check_subsets, checksum_of_subset
from hvd_gossip.balance.monitor import OBSTACLES, Obstacle, Remedy, training
from hvd_gossip.balance.order import GlobalSampler, Pass
from hvd_gossip.balance.pace import Pace, TimedIndices, timed_collate
from hvd_gossip.balance.shares import Balancer, divide_rest
from hvd_gossip.comm.runtime.collective_checks import collective_error, merge_errors, run
from hvd_gossip.comm.transport.maxima import maxima_of_job
from hvd_gossip.utils.option_checks import check_flag, check_integer
from hvd_gossip.utils.timer import timer
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["LOADER_OPTIONS", "BalancedLoader"]

TOGETHER = " All ranks must create a BalancedLoader, iterate over it and leave its loop together, even for one batch."
LOADER_OPTIONS = (
    "collate_fn",
    "multiprocessing_context",
    "num_workers",
    "persistent_workers",
    "pin_memory",
    "prefetch_factor",
    "timeout",
    "worker_init_fn",
)
"""The attributes of a `DataLoader` that say how it loads. Frameworks read them."""


class Part(NamedTuple):
    """This rank's part of a global batch.

    Attributes:
        shares: those by which it was cut, if the global batch is a full one.
        end: the number of the epoch's samples up to the end of the global batch.
    """

    weight: float
    shares: np.ndarray | None
    end: int


class Indices:
    """The batch sampler of the `DataLoader`. Each pass gives it new batches."""

    batches: Iterator[list[int]] = iter(())

    def __iter__(self) -> Iterator[list[int]]:
        return self.batches


class ShareSampler:
    """The `batch_sampler` of a `BalancedLoader`. In another loader, its shares do not adapt."""

    def __init__(self, loader: BalancedLoader) -> None:
        self._loader = loader
        self.sampler = loader.sampler
        self.set_epoch = loader.set_epoch
        self.batch_size = loader.batch_size
        self.drop_last = loader.drop_last

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[list[int]]:
        current, order = self._loader._begin_pass()
        parts: deque[Part] = deque()
        for indices in self._loader._cut_batches(order, parts):
            self.sampler.count_batch(current, parts.popleft().end)
            yield indices
        self.sampler.end_pass(current)


class BalancedLoader:
    """A data loader that gives faster ranks a larger share of each global batch.

    It replaces both `DataLoader` and `DistributedSampler`. Multiply each batch's loss by `weight_of(len(labels))`. If
    the loss is a mean over samples, the mean gradient is then that of the global batch, however this was divided. All
    ranks create the loader and iterate over it together, after `hvd.init()` or `init_process_group()`.

    Args:
        dataset: A map-style dataset, which is the same on all ranks.
        batch_size: The mean number of samples per rank.
        shuffle: Whether each epoch has its own random order, which is that of `DistributedSampler`.
        seed: The seed of that order. If it is 0 and there is a `generator`, rank 0's generator gives its initial seed.
        drop_last: Whether to leave out an incomplete last global batch.
        min_batch_size: The smallest share (default: 2, which BatchNorm needs, or `batch_size` if that is 1).
        max_batch_size: The largest share of this rank (default: 1.5 times `batch_size`). It may differ between ranks.
        shares: A fixed batch size for each rank, which makes runs reproducible. Their mean must be `batch_size`.
        multiple_of: A number that divides all shares, such as 2 for mixup or 8 for tensor cores.
        sampler: A sampler of the whole dataset, such as `WeightedRandomSampler`. It is seeded anew in each epoch.
        manual_weighting: Whether the script weights its loss without `weight_of`. Otherwise, the shares adapt
            only once it has asked for a weight.
        **options: Passed to `DataLoader`, such as `num_workers`, `collate_fn` and `pin_memory`.

    Attributes:
        sampler: Yields the indices of all ranks, and has `set_epoch`.

    Raises:
        ValueError: On every rank, if an argument is invalid or differs between ranks. The loop raises it if the loss
            has a wrong weight, or none although the shares are unequal.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> loader = hvd.BalancedLoader(range(6), batch_size=4)
        >>> [(labels.tolist(), loader.weight_of(len(labels))) for labels in loader]
        [([0, 1, 2, 3], 1.0), ([4, 5], 0.5)]
    """

    collate_fn: Callable[[Any], Any]

    def __init__(
        self,
        dataset: Any,
        batch_size: int = 1,
        shuffle: bool = False,
        *,
        seed: int = 0,
        drop_last: bool = False,
        min_batch_size: int | None = None,
        max_batch_size: int | None = None,
        shares: Sequence[int] | None = None,
        multiple_of: int = 1,
        sampler: Any = None,
        manual_weighting: bool = False,
        **options: Any,
    ) -> None:
        self.dataset = dataset
        self._indices = Indices()
        self._weight: float | None = None
        self._ignores_padding = False
        self._connect()

        def check() -> tuple[dict[str, Any], int, int, int, int]:
            check_options(dataset, options)
            self._manual_weighting = check_flag("manual_weighting", manual_weighting)
            self.batch_size = check_integer("batch_size", batch_size)
            self.drop_last = check_flag("drop_last", drop_last)
            self.sampler = GlobalSampler(dataset, shuffle, seed, sampler, options.get("generator"))
            self._total = self.batch_size * self._ranks.size
            self._unit = check_integer("multiple_of", multiple_of)
            self._fixed = None if shares is None else check_shares(shares, self._ranks.size, self._total)
            highest = self._check_bounds(min_batch_size, max_batch_size)
            self._create_loader(options)
            common = {
                "len(dataset)": len(dataset),
                "len(sampler)": None if sampler is None else len(sampler),
                "shuffle": shuffle,
                "seed": seed,
                "batch_size": self.batch_size,
                "drop_last": self.drop_last,
                "shares": self._fixed,
                "multiple_of": self._unit,
                "min_batch_size": self._minimum,
            }
            prefetched = self._loader.num_workers * (self._loader.prefetch_factor or 0)
            return common, self.sampler.seed, highest, prefetched, checksum_of_subset(dataset)

        common, seeds, highest, prefetched, subsets = zip(*self._on_all_ranks(check), strict=True)
        check_same(common)
        check_subsets(subsets)
        if sum(highest) < self._total:
            raise collective_error(
                f"BalancedLoader: max_batch_size adds up to {sum(highest)}, but a global batch has {self._total} "
                "samples. Raise it on some ranks, or reduce batch_size."
            )
        self.sampler.seed = seeds[0]
        self._highest = np.array(highest)
        lowest = np.array(self._fixed or [self._minimum] * self._ranks.size)
        balancer = Balancer(self._total // self._unit, lowest // self._unit, self._highest // self._unit)
        lead = max(prefetched)
        self._lengths = Lengths(self.batch_size, lead)
        self._mistakes = Mistakes(self._ranks.rank, manual_weighting, self._adapts, self._lengths)
        self._pace = Pace(self._ranks, balancer, self._unit, self._loader.num_workers, lead, self._mistakes)
        if self._adapts and self._ranks.rank == 0 and 1 < self._unit == self.batch_size:
            warn_user("No share can shrink, because multiple_of equals batch_size. Choose a smaller multiple_of.")

    def _connect(self) -> None:
        ranks = maxima_of_job("take part in a BalancedLoader", TOGETHER)
        if ranks is None:
            raise ValueError("Call hvd.init() or torch.distributed.init_process_group() before BalancedLoader.")
        if ranks.world and ranks.world.may_lose_ranks:
            raise collective_error(OBSTACLES[Obstacle.FAULT_TOLERANCE])
        self._ranks = ranks

    def _on_all_ranks(self, action: Callable[[], Any]) -> Sequence[Any]:
        """Return the result of each rank. An error on any rank is raised on all."""
        results, errors = zip(*self._ranks.allgather(run(action)[:2]), strict=True)
        if message := merge_errors(errors):
            raise collective_error(f"BalancedLoader: {message}")
        return results

    def _check_bounds(self, lowest: int | None, highest: int | None) -> int:
        """Set the smallest share, and return the largest one of this rank."""
        for size in [self.batch_size, *(self._fixed or [])]:
            if size % self._unit:
                raise ValueError(f"multiple_of is {self._unit}, which does not divide the batch size of {size}.")
        smallest = min(self._fixed or [self.batch_size])
        self._minimum = min(2, smallest) if lowest is None else check_integer("min_batch_size", lowest)
        if self._minimum > smallest:
            raise ValueError(f"min_batch_size is {lowest}, but must not exceed the batch size of {smallest}.")
        self._minimum += -self._minimum % self._unit
        needed = self._fixed[self._ranks.rank] if self._fixed else self._minimum
        if highest is None:
            highest = needed if self._fixed else self.batch_size * 3 // 2
        largest = min(self._total, check_integer("max_batch_size", highest, needed))
        return largest - largest % self._unit

    def _create_loader(self, options: Mapping[str, Any]) -> None:
        self._loader = DataLoader(self.dataset, batch_sampler=self._indices, **options)
        for name in (*LOADER_OPTIONS, "generator"):
            setattr(self, name, getattr(self._loader, name))

    def weight_of(self, length: int) -> float:
        """Return the factor for the mean loss of a batch with this many samples, which is `length / batch_size`.

        All samples thus count equally, and a short last batch gives a smaller gradient.
        """
        if isinstance(length, Sized) and getattr(length, "ndim", 1) > 0:
            raise TypeError(f"weight_of expects a number such as len(labels), but got {type(length).__name__}.")
        self._note_weight(length)
        return length / self.batch_size

    @property
    def weight(self) -> float:
        """The size of the batch that was fetched last over the mean size of all ranks, or 0 if it is only padding.

        This differs from `weight_of` only in a short last batch. Read it before anything fetches the next batch.
        Otherwise, the shares do not adapt, and every batch gets the weight of a full one.
        """
        if self._weight is None and not self._mistakes.is_ahead:
            raise RuntimeError("loader.weight exists only inside the loop over the loader itself. Use weight_of.")
        self._note_weight(None)
        if self._weight is None or self._mistakes.is_ahead:
            return self.shares[self._ranks.rank] / self.batch_size
        self._ignores_padding = True
        return self._weight

    def _note_weight(self, length: int | None) -> None:
        """Note a call of `weight_of`, or without a length a read of `weight`."""
        if torch.compiler.is_compiling():
            # A graph that read our counters would be compiled again in each step.
            self._mistakes.note_weight()
            return
        current = self.sampler.last_pass
        self._mistakes.note_weight(current.batches if current and length is None else 0)
        self._lengths.note_call(length)
        # A script that keeps the weights itself may read them long before it trains.
        if not self._manual_weighting:
            self._pace.note_weight(length)
        if current:
            current.is_weighted = True

    @property
    def shares(self) -> list[int]:
        """The batch size of each rank. Batches that have been prefetched may still have an earlier one."""
        return self._pace.shares.tolist()

    @property
    def batch_sampler(self) -> ShareSampler:
        """Yields the indices of this rank's batches."""
        return ShareSampler(self)

    @property
    def epoch(self) -> int:
        """The current epoch. It advances when a pass ends, or with the next pass if the script has stopped earlier."""
        self.sampler.is_epoch_loaded = False
        return self.sampler.epoch

    @epoch.setter
    def epoch(self, epoch: int) -> None:
        self.set_epoch(epoch)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the next pass. If a state from within that epoch has just been loaded, it continues."""
        self.sampler.set_epoch(epoch)

    def __len__(self) -> int:
        """Return the number of batches in a whole epoch, which is the same on all ranks."""
        full, rest = divmod(len(self.sampler), self._total)
        return full + (rest > 0 and not self.drop_last)

    def __iter__(self) -> Iterator[Any]:
        current, order = self._begin_pass()
        parts: deque[Part] = deque()
        indices = self._cut_batches(order, parts)
        try:
            for batch in self._load(indices):
                part = parts.popleft()
                self._weight = part.weight
                self._lengths.note_batch(batch)
                self.sampler.count_batch(current, part.end)
                yield batch
                if current is not self.sampler.last_pass:
                    raise RuntimeError("A BalancedLoader has one pass at a time, and a newer one has begun.")
                self._end_batch(current, part)
        finally:
            current.is_open = False
            # The open generator refers to this loader, and would keep its persistent workers alive.
            indices.close()
        if current.batches:
            self._mistakes.check_loop(current, self._pace.count, self._pace.shares)
        self._weight = None
        self.sampler.end_pass(current)

    def _load(self, indices: Iterator[list[int]]) -> Iterator[Any]:
        has_workers = self._loader.num_workers > 0
        self._indices.batches = map(TimedIndices, indices) if has_workers else indices
        self._loader.collate_fn = partial(timed_collate, self.collate_fn) if has_workers else self.collate_fn
        batches = iter(self._loader)
        with suppress(StopIteration):
            while True:
                yield self._pace.fetch(batches)

    def _begin_pass(self) -> tuple[Pass, np.ndarray]:
        """Agree on the epoch with all ranks, and return the new pass with the order of its samples."""
        if not training.is_timed:
            timer.follow_thread()
        if self._ranks.world and self._ranks.world.is_freed:
            raise collective_error("hvd.shutdown() was called after this BalancedLoader was created. Create it again.")
        sampler = self.sampler
        own = (sampler.plans(), self._pace.count, training.obstacle, self._mistakes.finding(), sampler.is_epoch_loaded)
        plans, counts, obstacles, findings, are_loaded = zip(*self._ranks.allgather(own), strict=True)
        for obstacle in obstacles:
            if message := self._refusal(obstacle):
                raise collective_error(message)
        # Only some ranks may have done more than look at the last pass.
        next_plans, current_plans = zip(*plans, strict=True)
        agreed = next_plans if next_plans.count(next_plans[0]) == len(plans) else current_plans
        check_same(agreed)
        if agreed[0]["the loaded position"] and any(are_loaded):
            check_rest(sampler, self._total if self.drop_last else 1)
        current = sampler.begin_pass(agreed[0])
        order = self._draw_order()
        self._weight = None
        self._mistakes.begin_pass(sampler, self.dataset)
        self._pace.begin_pass(max(counts), self._adapts)
        self._mistakes.judge(findings, self._pace.shares)
        return current, order

    def _draw_order(self) -> np.ndarray:
        if self.sampler.source is None:
            return self.sampler.indices()
        indices = cache(self.sampler.indices)
        checksums = self._on_all_ranks(lambda: zlib.crc32(indices().tobytes()))
        for rank, checksum in enumerate(checksums):
            if checksum != checksums[0]:
                raise collective_error(
                    f"BalancedLoader: the samplers of ranks 0 and {rank} yield different indices. Give all ranks the "
                    "same sampler of the whole dataset, with the same weights and seed."
                )
        return indices()

    def _refusal(self, obstacle: Obstacle | None) -> str | None:
        if obstacle is None or self._ranks.size == 1 or (obstacle is Obstacle.SHARDS and self._fixed):
            return None
        return OBSTACLES[obstacle]

    def _cut_batches(self, order: np.ndarray, parts: deque[Part]) -> Generator[list[int]]:
        """Yield the indices of this rank's batches. With workers, this runs ahead of the script."""
        rank = self._ranks.rank
        shares = self._pace.shares
        for number, start in zip(count(self._pace.count), range(self.sampler.position, len(order), self._total)):
            samples = order[start : start + self._total]
            is_full = len(samples) == self._total
            if self.drop_last and not is_full:
                return
            if number >= self._pace.changed_at:
                shares = self._pace.shares
            counts = shares if is_full else self._divide_rest(len(samples), shares)
            own = samples[counts[:rank].sum() :][: counts[rank]]
            weight = len(own) * self._ranks.size / len(samples)
            parts.append(Part(weight, shares if is_full else None, start + len(samples)))
            if not len(own):
                # Every rank has to take the step. If padding counts, no sample should get all of its weight.
                first = 0 if self._ignores_padding else self._minimum * np.count_nonzero(counts[:rank] == 0)
                own = order.take(range(first, first + self._minimum), mode="wrap")
            self._lengths.recent.append(len(own))
            yield own.tolist()

    def _divide_rest(self, total: int, shares: np.ndarray) -> np.ndarray:
        unit = math.gcd(total, self._unit)
        return unit * divide_rest(total // unit, shares, self._minimum // unit, self._highest // unit)

    @property
    def _adapts(self) -> bool:
        return self._ranks.size > 1 and self._fixed is None

    def _end_batch(self, current: Pass, part: Part) -> None:
        if message := self._refusal(training.obstacle):
            raise ValueError(message)
        self._mistakes.check_loop(current, self._pace.count + 1, self._pace.shares)
        self._pace.end_batch(part.shares, self._adapts)
        training.shares = self._pace.shares
        training.loader_remedy = Remedy.CHANGE_SHARES if self._fixed else self._pace.remedy(self._highest)

    def state_dict(self) -> dict[str, Any]:
        """Return the position after the batch that was last yielded. It is the same on all ranks."""
        return self.sampler.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Let the next pass continue from a state, with any number of ranks. All ranks must call this.

        Call `set_epoch` before each pass. After a state from an epoch's last step, the loader cannot know otherwise
        whether your loop is still in that epoch or in the next one, and the pass raises a ValueError.

        Raises:
            ValueError: If it is not the state of a loader, or was saved within an epoch that had another order.
        """
        self.sampler.load_state_dict(state)


def check_options(dataset: Any, options: Mapping[str, Any]) -> None:
    has_indices = hasattr(dataset, "__getitem__") or hasattr(dataset, "__getitems__")
    if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized) or not has_indices:
        raise ValueError(f"expected a map-style dataset with a length, but got {type(dataset).__name__}.")
    if not len(dataset):
        raise ValueError("the dataset is empty.")
    if "batch_sampler" in options:
        raise ValueError("it forms the batches itself. Replace `batch_sampler` with `sampler` and `batch_size`.")
    if not options.get("in_order", True):
        raise ValueError("all ranks need their batches in the same order. Remove in_order=False.")


def check_shares(shares: Any, size: int, total: int) -> list[int]:
    counts = [check_integer("a share", share) for share in shares] if isinstance(shares, Sequence | np.ndarray) else []
    if len(counts) != size or sum(counts) != total:
        raise ValueError(f"shares must be a list of {size} batch sizes that add up to {total}, but got {shares}.")
    return counts


def check_same(values: Sequence[Mapping[str, Any]]) -> None:
    """Check that all ranks have the values of rank 0."""
    for rank, own in enumerate(values):
        for name, first in values[0].items():
            if own[name] != first:
                raise collective_error(
                    f"BalancedLoader: {name} differs between ranks: rank 0 has {first}, rank {rank} has {own[name]}."
                )
