"""Finds uses of a `BalancedLoader` that would silently give a worse model.

Equal shares need no weights. So where the weights are missing or doubtful, the shares stay equal and training goes on.
A script is stopped only if that does not help. Each rank reports its `Finding`, and all ranks judge the same reports.
"""

from __future__ import annotations

import gc
import sys
import zlib
from collections import deque
from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from hvd_gossip.balance.monitor import training
from hvd_gossip.balance.order import GlobalSampler, Pass
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["MAX_LEAD", "Lengths", "Mistakes", "check_rest", "check_subsets", "checksum_of_subset"]

MAX_LEAD = 64
"""A script that fetches more batches before it trains is skipping them."""
PATIENCE = 64
"""Without a step to wait for, the script is checked after this many batches."""
CONSTANT_STEPS = 3
"""A length counts as a constant once `weight_of` has got nothing else in this many steps."""
WEIGHT_THE_LOSS = (
    "Multiply each batch's mean loss by loader.weight_of(len(labels)). If you weight the loss in another way, pass "
    "manual_weighting=True."
)
UNWEIGHTED = "The loss is not weighted, so BalancedLoader does not adapt its shares. " + WEIGHT_THE_LOSS
UNEQUAL = "BalancedLoader: the shares are unequal, but the loss is not weighted. " + WEIGHT_THE_LOSS
CONSTANT = "BalancedLoader: weight_of always gets {}, which is not the number of samples in a batch. Pass len(labels)."
PREFETCHED = (
    "This script fetches ahead, so loader.weight cannot tell which batch is meant, and the shares do not adapt. Use "
    "loader.weight_of(len(labels)) instead."
)
UNTIMED = (
    "Without DistributedOptimizer or int4_hook, BalancedLoader cannot tell computation from waiting, so the shares "
    'stay equal. To keep the exact mean of DDP, register the hook with Int4State(compression="none").'
)
SUBSETS = (
    "BalancedLoader: the dataset is a Subset with other indices on rank {} than on rank 0. Give all ranks the same "
    "dataset: do not shard it, and pass generator=torch.Generator().manual_seed(0) to random_split."
)
REPEATED = (
    "This BalancedLoader repeats the order of the previous one. Keep one loader for all epochs, or call "
    "loader.set_epoch(epoch)."
)
EMPTY_PASS = (
    "BalancedLoader: the loaded state was saved after the last batch of epoch {0}, so the next pass may be the empty "
    "rest of that epoch, or epoch {1}. Call loader.set_epoch(epoch) before each pass."
)
SCHEDULER = (
    "A scheduler from accelerator.prepare steps once per process, but len(loader) of a BalancedLoader already counts "
    "the steps of one process, so the schedule would end early. Create the Accelerator with "
    "step_scheduler_with_optimizer=False, and call scheduler.step() only if accelerator.sync_gradients."
)
TRAINER = (
    "This Trainer lets the model divide its loss by all ranks' tokens, so a weight may count twice, and BalancedLoader "
    "needs equal shares. Use hvd_gossip.torch.transformers.BalancedTrainer, and do not weight the loss."
)


class Finding(IntEnum):
    """What one rank knows about the weights of its script."""

    WEIGHTED = 0
    DOUBTFUL = 1
    """The weights are right only as long as the shares do not change."""
    UNWEIGHTED = 2
    COUNTED_TWICE = 3
    CONSTANT = 4
    """`weight_of` gets a constant, which may still be the length of this rank's batches."""
    WRONG_CONSTANT = 5


class Lengths:
    """Notices if `weight_of` gets `batch_size`, or `len(batch)` of a tuple or a dict, instead of a batch's length.

    Other numbers that no batch has can be right: a script may drop samples, add views of them, or split a batch.

    Attributes:
        recent: The lengths of the last batches, which include all that the script may not have trained on yet.
        constant: The only number that `weight_of` has got, as long as it is one of these two.
    """

    def __init__(self, batch_size: int, prefetched: int) -> None:
        self.recent: deque[int] = deque(maxlen=prefetched + MAX_LEAD)
        self.constant: int | None = None
        self._batch_size = batch_size
        self._entries: int | None = None
        self._batches = 0
        self._last_step = -1
        self._steps = 0
        self._calls_in_step = 0

    def note_batch(self, batch: object) -> None:
        self._batches += 1
        self._entries = len(batch) if isinstance(batch, list | tuple | Mapping) else None

    def note_call(self, length: object) -> None:
        if self._steps and self.constant is None:
            return
        expected = (self.constant,) if self._steps else (self._batch_size, self._entries)
        step = training.steps if training.is_timed else self._batches
        if step != self._last_step:
            self._last_step = step
            self._steps += 1
            self._calls_in_step = 0
        self._calls_in_step += 1
        if isinstance(length, int) and length in expected and not self._may_be_micro_batch(length):
            self.constant = length
        else:
            self.constant = None

    def _may_be_micro_batch(self, length: int) -> bool:
        # Micro-batches of `batch_size` need no exception: some rank has a smaller share, and passes another number.
        if length == self._batch_size or self._calls_in_step == 1:
            return False
        return length * self._calls_in_step >= min(self.recent, default=0)

    def finding(self) -> Finding:
        if self.constant is None:
            return Finding.WEIGHTED
        is_wrong = self._steps >= CONSTANT_STEPS and self.constant not in self.recent
        return Finding.WRONG_CONSTANT if is_wrong else Finding.CONSTANT


class Mistakes:
    """Watches how a script uses one loader. Only rank 0 warns, and only once of each mistake.

    Attributes:
        is_ahead: Whether the script reads `loader.weight` only after it has fetched further batches.
    """

    def __init__(self, rank: int, manual_weighting: bool, adapts: bool, lengths: Lengths) -> None:
        self.is_ahead = False
        self._warns = rank == 0
        self._manual_weighting = manual_weighting
        self._adapts = adapts
        self._lengths = lengths
        self._is_weighted = False
        self._has_stepped = False
        self._may_count_twice = False
        self._has_checked = False
        self._has_begun = False

    def note_weight(self, fetched: int = 0) -> None:
        """Note that the script has asked for a weight. For `loader.weight`, pass the batches of the pass so far."""
        if 1 < fetched <= MAX_LEAD and not (self._is_weighted or self._manual_weighting):
            self.is_ahead = True
            if self._warns:
                warn_user(PREFETCHED)
        self._is_weighted = True
        training.is_weighted = True

    def finding(self) -> Finding:
        """Return what this rank reports to the others."""
        if self._manual_weighting:
            return Finding.WEIGHTED
        if self._may_count_twice:
            return Finding.COUNTED_TWICE
        if self._is_weighted:
            return Finding.DOUBTFUL if self.is_ahead else self._lengths.finding()
        # Of several zipped loaders, one gives the weight.
        return Finding.UNWEIGHTED if self._has_stepped and not training.is_weighted else Finding.DOUBTFUL

    def judge(self, findings: Sequence[float], shares: np.ndarray) -> bool:
        """Return whether the shares may change, given the findings of all ranks.

        Raises:
            ValueError: The script cannot train the right model with these shares.
        """
        found = {Finding(int(finding)) for finding in findings}
        if Finding.WRONG_CONSTANT in found and found <= {Finding.CONSTANT, Finding.WRONG_CONSTANT}:
            # A rank may have got another number since its report.
            raise collective_error(CONSTANT.format(self._lengths.constant or "the same number"))
        if shares.min() < shares.max():
            if Finding.COUNTED_TWICE in found:
                raise collective_error(TRAINER)
            if Finding.UNWEIGHTED in found:
                raise collective_error(UNEQUAL)
        return found.isdisjoint({Finding.DOUBTFUL, Finding.UNWEIGHTED, Finding.COUNTED_TWICE})

    def begin_pass(self, sampler: GlobalSampler, dataset: object) -> None:
        """Warn if a new loader begins with the order that the same optimizer has just been trained on."""
        order = (id(dataset), len(sampler), sampler.seed, sampler.epoch)
        last_order, first_step = training.last_order
        training.last_order = (order, training.steps)
        is_repeated = order == last_order and training.steps > first_step
        is_random = sampler.shuffle or hasattr(sampler.source, "generator")
        if self._warns and is_repeated and is_random and not (self._has_begun or sampler.is_epoch_chosen):
            warn_user(REPEATED)
        self._has_begun = True
        if self.is_ahead and training.is_timed and not self._has_stepped:
            # The script has only looked at some batches.
            self.is_ahead = False
            self._is_weighted = False

    def check_loop(self, current: Pass, batches: int, shares: np.ndarray) -> None:
        """Check the script once it has trained on a batch. Until then, it may only be prefetching."""
        self._has_stepped |= current.has_stepped
        training.is_weighted |= self._manual_weighting
        has_trained = self._has_stepped if training.is_timed else batches >= PATIENCE or not current.is_open
        if self._has_checked or not self._warns or not has_trained:
            return
        self._has_checked = True
        if self._adapts and not training.is_timed:
            warn_user(UNTIMED)
        if any(map(steps_for_each_process, instances_of("accelerate.scheduler", "AcceleratedScheduler"))):
            warn_user(SCHEDULER)
        if self._manual_weighting:
            return
        self._may_count_twice = any(map(divides_by_all_tokens, instances_of("transformers.trainer", "Trainer")))
        if self._may_count_twice:
            warn_user(TRAINER)
        elif not self._is_weighted and self._adapts:
            warn_user(UNWEIGHTED)
        elif not (self._is_weighted or training.is_timed) and shares.min() < shares.max():
            # Without steps to count, this may be a pass that trains nothing, which must not be stopped.
            warn_user(UNEQUAL)


def check_subsets(checksums: Sequence[int]) -> None:
    """Check that all ranks have the same result of `checksum_of_subset`."""
    for rank, checksum in enumerate(checksums):
        if checksum != checksums[0]:
            raise collective_error(SUBSETS.format(rank))


def check_rest(sampler: GlobalSampler, needed: int) -> None:
    """Check that a loaded state leaves the samples that a batch needs, for a script that has not chosen its epoch.

    A script that has saved its epoch expects an empty pass, and one that derives it from its steps expects the next
    epoch. The loader sees the same calls from both, unless they set or read its epoch.
    """
    if len(sampler) - sampler.start < needed:
        raise collective_error(EMPTY_PASS.format(sampler.epoch, sampler.epoch + 1))


def checksum_of_subset(dataset: object, checksum: int = 0) -> int:
    """Return a number that changes with the indices of a `Subset`. Other datasets can only be compared by length."""
    if isinstance(dataset, ConcatDataset):
        for part in dataset.datasets:
            checksum = checksum_of_subset(part, checksum)
    elif isinstance(dataset, Subset):
        # NumPy cannot read a tensor on a GPU.
        indices = np.asarray(dataset.indices.tolist() if isinstance(dataset.indices, Tensor) else dataset.indices)
        if indices.dtype.kind in "iu":
            indices = indices.astype(np.int64)
        # The bytes of Python objects are addresses, which differ between processes.
        if not indices.dtype.hasobject:
            checksum = zlib.crc32(indices.tobytes(), checksum)
        checksum = checksum_of_subset(dataset.dataset, checksum)
    return checksum


def instances_of(module: str, name: str) -> list[Any]:
    """Return the live objects of a class, if the script has imported it. Frameworks tell a loader nothing."""
    kind = getattr(sys.modules.get(module), name, None)
    if kind is None:
        return []
    gc.collect()
    return [value for value in gc.get_objects() if issubclass(type(value), kind)]


def steps_for_each_process(scheduler: Any) -> bool:
    processes = sys.modules["accelerate"].PartialState().num_processes
    return processes > 1 and scheduler.step_with_optimizer and not scheduler.split_batches


def divides_by_all_tokens(trainer: Any) -> bool:
    """Return whether a running Trainer of transformers passes the number of all ranks' tokens to its loss."""
    if not getattr(trainer, "is_in_train", False) or getattr(trainer, "loss_is_scaled_for_ga", None) is False:
        return False
    takes_count = getattr(trainer, "model_accepts_loss_kwargs", False) or getattr(trainer, "compute_loss_func", None)
    is_global = getattr(trainer.args, "average_tokens_across_devices", False) and trainer.args.world_size > 1
    return bool(takes_count and is_global)
