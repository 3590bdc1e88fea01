"""The loader that divides each global batch by the speeds of the ranks."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Generator, Iterator, Mapping, Sequence, Sized
from itertools import count
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from hvd_gossip.balance.monitor import ADAPTING, SHARDED, training
from hvd_gossip.balance.shares import WINDOWS, Balancer, BatchTimes, divide_rest
from hvd_gossip.comm.runtime import stall
from hvd_gossip.comm.runtime.collective_checks import collective_error, merge_errors, run
from hvd_gossip.comm.transport.maxima import PendingMaxima, maxima_of_job
from hvd_gossip.utils.option_checks import check_flag, check_integer
from hvd_gossip.utils.timer import Blocked, Reading, timer
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["BalancedLoader", "shuffled"]

FORMAT = 1
REPORTED_EVERY = 4
"""After so many batches, each rank reads the last reports and sends a new one."""
TOGETHER = " All ranks must create a BalancedLoader, iterate over it and leave its loop together."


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


class BalancedLoader:
    """A data loader that gives faster ranks a larger share of each global batch.

    It replaces both `DataLoader` and `DistributedSampler`. Multiply the mean loss of each batch by `weight`. The mean
    gradient is then that of the global batch, however this was divided. All ranks create the loader and iterate over it
    together, after `hvd.init()` or `init_process_group()`.

    Args:
        dataset: A map-style dataset, which is the same on all ranks.
        batch_size: The mean number of samples per rank.
        shuffle: Whether each epoch has its own random order, which is that of `DistributedSampler`.
        seed: The seed of that order.
        drop_last: Whether to leave out an incomplete last global batch.
        min_batch_size: The smallest share (default: 2, which BatchNorm needs, or `batch_size` if that is 1).
        max_batch_size: The largest share of this rank (default: 1.5 times `batch_size`). It may differ between ranks.
        shares: A fixed batch size for each rank, which makes runs reproducible. Their mean must be `batch_size`.
        **options: Passed to `DataLoader`, such as `num_workers`, `collate_fn` and `pin_memory`.

    Attributes:
        epoch: The current epoch. It advances when a pass ends.

    Raises:
        ValueError: On every rank, if an argument is invalid or differs between ranks.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> loader = hvd.BalancedLoader(range(5), batch_size=3)
        >>> [(batch.tolist(), loader.weight) for batch in loader]
        [([0, 1, 2], 1.0), ([3, 4], 1.0)]
    """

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
        **options: Any,
    ) -> None:
        self.dataset = dataset
        self.epoch = 0
        self._indices = Indices()
        self._position = 0
        self._is_resumed = False
        self._passes = 0
        self._weight: float | None = None
        self._has_read_weight = False
        self._connect()

        def check() -> tuple[dict[str, Any], int, int]:
            check_options(dataset, options)
            self.batch_size = check_integer("batch_size", batch_size)
            self._total = self.batch_size * self._ranks.size
            self._shuffle = check_flag("shuffle", shuffle)
            self._seed = check_integer("seed", seed, 0)
            self._drop_last = check_flag("drop_last", drop_last)
            self._fixed = None if shares is None else check_shares(shares, self._ranks.size, self._total)
            highest = self._check_bounds(min_batch_size, max_batch_size)
            self._loader = DataLoader(dataset, batch_sampler=self._indices, **options)
            common = self._order_settings() | {"batch_size": self.batch_size, "drop_last": self._drop_last}
            common |= {"shares": self._fixed, "min_batch_size": self._minimum}
            return common, highest, self._loader.num_workers * (self._loader.prefetch_factor or 0)

        results, errors = zip(*self._ranks.allgather(run(check)[:2]), strict=True)
        if message := merge_errors(errors):
            raise collective_error(f"BalancedLoader: {message}")
        common, highest, prefetched = zip(*results, strict=True)
        check_same(common)
        if sum(highest) < self._total:
            raise collective_error(
                f"BalancedLoader: max_batch_size adds up to {sum(highest)}, but a global batch has {self._total} "
                "samples. Raise it on some ranks, or reduce batch_size."
            )
        self._highest = np.array(highest)
        self._prefetched: int = max(prefetched)
        self._restart_balancing()

    def _connect(self) -> None:
        with stall.advising(TOGETHER):
            ranks = maxima_of_job("take part in a BalancedLoader")
        if ranks is None:
            raise ValueError("Call hvd.init() or torch.distributed.init_process_group() before BalancedLoader.")
        if ranks.world and ranks.world.may_lose_ranks:
            raise collective_error("BalancedLoader cannot be combined with `on_failure`. Use elastic restarts instead.")
        self._ranks = ranks

    def _check_bounds(self, lowest: int | None, highest: int | None) -> int:
        """Set the smallest share, and return the largest one of this rank."""
        smallest = min(self._fixed or [self.batch_size])
        self._minimum = min(2, smallest) if lowest is None else check_integer("min_batch_size", lowest)
        if self._minimum > smallest:
            raise ValueError(f"min_batch_size is {lowest}, but must not exceed the batch size of {smallest}.")
        needed = self._fixed[self._ranks.rank] if self._fixed else self._minimum
        if highest is None:
            return needed if self._fixed else self.batch_size * 3 // 2
        return min(self._total, check_integer("max_batch_size", highest, needed))

    def _restart_balancing(self) -> None:
        lowest = np.array(self._fixed or [self._minimum] * self._ranks.size)
        self._balancer = Balancer(self._total, lowest, self._highest)
        self._times = BatchTimes()
        self._laps: deque[tuple[Reading, Reading]] = deque(maxlen=WINDOWS[-1])
        self._reports: PendingMaxima | None = None
        self._count = 0
        # The number of the first batch that gets the balancer's shares.
        self._changed_at = 0

    def _order_settings(self) -> dict[str, Any]:
        return {"len(dataset)": len(self.dataset), "shuffle": self._shuffle, "seed": self._seed}

    @property
    def weight(self) -> float:
        """The factor for the mean loss of the batch that was just yielded: its size over the mean size of all ranks."""
        if self._weight is None:
            raise RuntimeError("loader.weight belongs to a batch. Read it inside the loop over the loader.")
        self._has_read_weight = True
        return self._weight

    @property
    def shares(self) -> list[int]:
        """The batch size of each rank. Batches that have been prefetched may still have an earlier one."""
        return self._balancer.shares.tolist()

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the next pass. If a state from within that epoch has just been loaded, it continues."""
        if check_integer("epoch", epoch, 0) != self.epoch or not self._is_resumed:
            self._position = 0
        self.epoch = int(epoch)

    def __len__(self) -> int:
        """Return the number of batches in a whole epoch, which is the same on all ranks."""
        full, rest = divmod(len(self.dataset), self._total)
        return full + (rest > 0 and not self._drop_last)

    def __iter__(self) -> Iterator[Any]:
        self._begin_pass()
        this_pass = self._passes
        parts: deque[Part] = deque()
        indices = self._cut_batches(parts)
        self._indices.batches = indices
        begin = timer.read()
        try:
            for batch in self._loader:
                part = parts.popleft()
                self._weight = part.weight
                self._position = part.end
                yield batch
                if this_pass != self._passes:
                    raise RuntimeError("A BalancedLoader has one pass at a time, and a newer one has begun.")
                begin = self._end_batch(part, begin)
        finally:
            training.loader_remedy = None
            # The open generator refers to this loader, and would keep its persistent workers alive.
            indices.close()
        self._weight = None
        self._position = 0
        self.epoch += 1

    def _begin_pass(self) -> None:
        if not self._is_resumed:
            self._position = 0
        self._is_resumed = False
        self._passes += 1
        timer.follow_thread()
        if self._ranks.world and self._ranks.world.is_freed:
            raise collective_error("hvd.shutdown() was called after this BalancedLoader was created. Create it again.")
        own = {"the epoch": self.epoch, "the loaded position": self._position, **self._order_settings()}
        with stall.advising(TOGETHER), Blocked():
            common, counts, obstacles = zip(*self._ranks.allgather((own, self._count, training.obstacle)), strict=True)
        for obstacle in obstacles:
            if message := self._refusal(obstacle):
                raise collective_error(message)
        check_same(common)
        if len(set(counts)) > 1:
            # The ranks have left the last pass at different batches, so their reports no longer match.
            self._connect()
            self._restart_balancing()

    def _refusal(self, obstacle: str | None) -> str | None:
        if obstacle is None or self._ranks.size == 1 or (obstacle == SHARDED and self._fixed):
            return None
        return f"BalancedLoader cannot be combined with {obstacle}."

    def _cut_batches(self, parts: deque[Part]) -> Generator[list[int], None, None]:
        """Yield the indices of this rank's batches. With workers, this runs ahead of the script."""
        rank = self._ranks.rank
        length = len(self.dataset)
        order = shuffled(length, self._seed + self.epoch) if self._shuffle else np.arange(length)
        shares = self._balancer.shares
        for number, start in zip(count(self._count), range(self._position, length, self._total)):
            samples = order[start : start + self._total]
            is_full = len(samples) == self._total
            if self._drop_last and not is_full:
                return
            if number >= self._changed_at:
                shares = self._balancer.shares
            counts = shares if is_full else divide_rest(len(samples), shares, self._minimum, self._highest)
            own = samples[counts[:rank].sum() :][: counts[rank]]
            weight = len(own) * self._ranks.size / len(samples)
            parts.append(Part(weight, shares if is_full else None, start + len(samples)))
            # A rank without samples still has to take the step, so it repeats some with a weight of 0.
            yield (own if len(own) else order[: self._minimum]).tolist()

    @property
    def _adapts(self) -> bool:
        return self._ranks.size > 1 and self._fixed is None

    def _end_batch(self, part: Part, begin: Reading) -> Reading:
        """Count the batch that the script has finished, and return the beginning of the next one."""
        if message := self._refusal(training.obstacle):
            raise ValueError(message)
        self._count += 1
        if self._count == 1 and self._ranks.rank == 0:
            self._warn_of_mistakes()
        end = timer.read()
        if part.shares is self._balancer.shares:
            self._laps.append((begin, end))
        if self._adapts and self._count % REPORTED_EVERY == 0:
            with stall.advising(TOGETHER), Blocked():
                self._exchange_reports()
        training.loader_remedy = self._remedy()
        return end

    def _exchange_reports(self) -> None:
        if self._reports and self._balancer.update(self._reports.wait().reshape(self._ranks.size, -1)):
            # No rank's workers have been given this batch yet.
            self._changed_at = self._count + self._prefetched
            self._times.seconds.clear()
            self._laps.clear()
        while self._laps and not math.isnan(self._laps[0][1].computation):
            begin, end = self._laps.popleft()
            self._times.add(max(1e-9, end.computation - begin.computation))
        table = np.zeros((self._ranks.size, 1 + len(WINDOWS)), np.float32)
        table[self._ranks.rank] = self._times.report()
        self._reports = self._ranks.start(table.ravel())

    def _remedy(self) -> str:
        if self._fixed:
            return "fixed"
        if self._count < self._changed_at + 2 * WINDOWS[1]:
            return ADAPTING
        shares = self._balancer.shares
        return "limit" if (shares == self._highest)[shares == shares.max()].all() else "replace"

    def _warn_of_mistakes(self) -> None:
        if not self._has_read_weight:
            warn_user(
                "loader.weight was not read before the next batch was fetched. Multiply the loss of each batch by it, "
                "or the samples of slow ranks count for more than the others."
            )
        if self._adapts and not training.is_timed:
            warn_user("BalancedLoader cannot tell computation from waiting without DistributedOptimizer or int4_hook.")

    def state_dict(self) -> dict[str, Any]:
        """Return the position after the batch that was last yielded. It is the same on all ranks."""
        return {"format": FORMAT, "epoch": self.epoch, "samples": self._position, "order": self._order_settings()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Let the next pass continue from a state, with any number of ranks. All ranks must call this.

        Raises:
            ValueError: If it is not the state of a loader, or was saved within an epoch that had another order.
        """
        if not isinstance(state, Mapping) or state.get("format") != FORMAT or state.keys() != self.state_dict().keys():
            raise ValueError(f"Expected the result of BalancedLoader.state_dict() in format {FORMAT}.")
        if check_integer("samples", state["samples"], 0) and state["order"] != self._order_settings():
            raise ValueError(f"The state was saved with {state['order']}, but the loader has {self._order_settings()}.")
        self.epoch = check_integer("epoch", state["epoch"], 0)
        self._position = state["samples"]
        self._is_resumed = True
        self._passes += 1


def shuffled(samples: int, seed: int) -> np.ndarray:
    """Return the order that torch's DistributedSampler draws."""
    return torch.randperm(samples, generator=torch.Generator().manual_seed(seed), device="cpu").numpy()


def check_options(dataset: Any, options: Mapping[str, Any]) -> None:
    has_indices = hasattr(dataset, "__getitem__") or hasattr(dataset, "__getitems__")
    if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized) or not has_indices:
        raise ValueError(f"expected a map-style dataset with a length, but got {type(dataset).__name__}.")
    if not len(dataset):
        raise ValueError("the dataset is empty.")
    if options.get("sampler") is not None or "batch_sampler" in options:
        raise ValueError("it divides the samples itself. Remove the sampler, and use `shuffle` and `seed`.")
    if not options.get("in_order", True):
        raise ValueError("all ranks need their batches in the same order. Remove in_order=False.")


def check_shares(shares: Any, size: int, total: int) -> list[int]:
    counts = [check_integer("a share", share) for share in shares] if isinstance(shares, Sequence | np.ndarray) else []
    if len(counts) != size or sum(counts) != total:
        raise ValueError(f"shares must be {size} batch sizes that add up to {total}, but got {shares}.")
    return counts


def check_same(values: Sequence[Mapping[str, Any]]) -> None:
    """Check that all ranks have the values of rank 0."""
    for rank, own in enumerate(values):
        for name, first in values[0].items():
            if own[name] != first:
                raise collective_error(
                    f"BalancedLoader: {name} differs between ranks: rank 0 has {first}, rank {rank} has {own[name]}."
                )
