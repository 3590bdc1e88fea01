"""The input pipeline: one pool of workers per process reads all batches, for training and for evaluation."""

from __future__ import annotations

import multiprocessing
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from hvd_gossip.tasks import Task
from hvd_gossip.tasks.base import SampleError
from hvd_gossip.tasks.datasets import fetch_augmented, targets_of
from hvd_gossip.tasks.user_task import may_draw_numbers
from hvd_gossip.train.backends.accumulation import split_indices, weighted_batches
from hvd_gossip.train.backends.batch_buffers import BatchBuffers, Delivery, free_shared_memory
from hvd_gossip.train.interruptions import shield_worker, start_shielded_server
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils.seeding import Purpose, Seeds, combine, seeded
from hvd_gossip.utils.socket_folder import choose_socket_folder

__all__ = [
    "Batch",
    "BatchKey",
    "BatchReader",
    "Loader",
    "TrainingSet",
    "fit_workers",
    "in_format",
    "loader_options",
    "raise_if_error",
]

Batch = tuple[Any, ...]
"""Inputs and targets, as `hvd_gossip.tasks.datasets.fetch` returns them, or the `MicroBatches` of a step."""

MAX_PREFETCHED = 64
"""Batches of a simulation that are read ahead."""
WORKER_BYTES = 256 << 20
"""Shared memory for the batches of a worker. A test batch of ImageNet has 77 MB, and containers may have only 64."""


class BatchKey(NamedTuple):
    """Everything that determines a batch.

    Attributes:
        indices: of its samples.
        epoch: of a batch of the training set, or None for the test set.
    """

    indices: list[int]
    epoch: int | None = None


class BatchReader:
    """The dataset of the workers, whose items are whole batches.

    Args:
        task: has the samples.
        seed: with its key, determines the random numbers of a training batch. With None, batches are not seeded, and
            the caller augments them.
        channels_last: the memory format of images.
        seeds: for what the datasets of a task file draw in all other cases.
        micro_batch_size: with gradient accumulation, the size of the batches that a training key is divided into.
        counts_labels: whether a step is returned as `MicroBatches` even without accumulation, for their count.
    """

    def __init__(
        self,
        task: Task,
        seed: int | None = None,
        channels_last: bool = False,
        seeds: Seeds | None = None,
        micro_batch_size: int | None = None,
        counts_labels: bool = False,
    ) -> None:
        # A worker imports a task file when it unpickles the samples, so they have to come before `augment`.
        self._train = task.train
        self._test = task.test
        self._augment = None if seed is None else task.augment
        self._seed = seed
        self._micro_batch_size = micro_batch_size
        self._counts_labels = counts_labels or micro_batch_size is not None
        self._minimum = task.min_batch_size
        self._batch_weight = task.batch_weight
        self._seeds = seeds if seeds and any(map(may_draw_numbers, (task.train, task.test))) else Seeds()
        self.memory_format = torch.channels_last if channels_last else torch.contiguous_format

    @classmethod
    def of(cls, setup: Setup, channels_last: bool) -> BatchReader:
        """Return the reader of a run."""
        seed = setup.config.seed if setup.task.recipe.seed_batches else None
        data = setup.config.data
        micro_batch_size = data.batch_size if data.step_samples != data.batch_size else None
        return cls(setup.task, seed, channels_last, setup.seeds, micro_batch_size, setup.counts_labels)

    @property
    def is_seeded_and_plain(self) -> bool:
        """Whether a training batch is one pair of inputs and targets, which is augmented with `seed_of` its key."""
        return self._seed is not None and not self._counts_labels

    def seed_of(self, key: BatchKey) -> int:
        """Return the seed of a training batch."""
        assert self._seed is not None and key.epoch is not None
        return combine(self._seed, key.epoch, *key.indices)

    def read(self, key: BatchKey) -> Batch:
        """Return a test batch, or the training data of a step."""
        if key.epoch is None or not self._counts_labels:
            return self._read(key)
        parts = [key.indices]
        if self._micro_batch_size:
            parts = split_indices(key.indices, self._micro_batch_size, self._minimum)
        batches = [self._read(BatchKey(indices, key.epoch)) for indices in parts]
        pairs = zip(batches, parts, strict=True)
        counts = [float(self._batch_weight(targets_of(*batch), len(indices))) for batch, indices in pairs]
        return weighted_batches(batches, counts, len(key.indices))

    def _read(self, key: BatchKey) -> Batch:
        # A seed does not depend on who reads the batch: a worker, a resumed run, or the heir of a dead rank.
        if key.epoch is None:
            with self._seeds.use(Purpose.TEST, *key.indices):
                inputs, targets = self._test.__getitems__(key.indices)
            is_converted = self.memory_format == torch.channels_last
            return in_format(inputs, self.memory_format) if is_converted else inputs, targets
        if self._seed is None:
            with self._seeds.use(key.epoch, *key.indices):
                return self._train.__getitems__(key.indices)
        seed = self.seed_of(key)
        with seeded(seed, for_numpy=np.random.PCG64(seed)):
            inputs, targets = fetch_augmented(self._train, key.indices, self._augment, torch.default_generator)
        return in_format(inputs, self.memory_format), targets

    def __getitem__(self, key: BatchKey) -> Batch | SampleError:
        try:
            return self.read(key)
        except SampleError as error:
            # PyTorch would put the traceback of the worker into the message of an error that is raised.
            return error


class TrainingSet:
    """A `BatchReader` as the dataset of a `BalancedLoader`, which asks for indices only.

    The last global batch may have fewer than `minimum` samples. Repeating them does not change their mean.

    Attributes:
        epoch: a tensor, because PyTorch shares its memory with the workers.
    """

    def __init__(self, reader: BatchReader, length: int, minimum: int) -> None:
        self._minimum = minimum
        self._reader = reader
        self._length = length
        self.epoch = torch.tensor(0)

    def __len__(self) -> int:
        return self._length

    def __getitems__(self, indices: list[int]) -> Batch | SampleError:
        return self._reader[BatchKey(indices * -(-self._minimum // len(indices)), int(self.epoch))]


def in_format(inputs: Any, memory_format: torch.memory_format) -> Any:
    """Return a batch of images in a memory format, and other inputs as they are."""
    are_images = isinstance(inputs, Tensor) and inputs.layout == torch.strided and inputs.dim() == 4
    return inputs.contiguous(memory_format=memory_format) if are_images else inputs


def raise_if_error(batch: Batch | Delivery | SampleError) -> Batch:
    """Return an item of a `BatchReader`, or raise it if it is an error."""
    if isinstance(batch, SampleError):
        raise batch
    return batch.batch if isinstance(batch, Delivery) else batch


class Keys:
    """The sampler of the `DataLoader`. Each pass gives it new keys."""

    keys: Iterable[BatchKey] = ()

    def __iter__(self) -> Iterator[BatchKey]:
        return iter(self.keys)


class Loader:
    """Reads batches in the order in which they are asked for, and with workers ahead of their use.

    Args:
        reader: makes the batches.
        options: the result of `loader_options`.
        replicas: the number of batches in a step.
    """

    def __init__(self, reader: BatchReader, options: dict[str, Any], replicas: int = 1) -> None:
        self.reader = reader
        self.options = options
        self.workers: int = options["num_workers"]
        self._keys = Keys()
        if self.workers:
            dataset: Any = reader
            ahead = max(2, min(replicas, MAX_PREFETCHED) // self.workers)
            self._loader = DataLoader(dataset, batch_size=None, sampler=self._keys, prefetch_factor=ahead, **options)
            self._start_workers()

    def _start_workers(self) -> None:
        """Start the workers now, and not within the time of the first epoch."""
        try:
            iter(self._loader)
        except (OSError, RuntimeError) as error:
            raise ValueError(
                f"The data loader workers cannot start ({' '.join(str(error).split())}). They get the tensors of the "
                "datasets through shared memory. Enlarge /dev/shm, or use --data.workers 0."
            ) from error

    def load(self, keys: Iterable[BatchKey]) -> Iterator[Batch]:
        """Return the batches of these keys. The result of the previous call must not be used any more."""
        if not self.workers:
            # A DataLoader would only add time, as much as it takes to fetch a small batch.
            return map(self.reader.read, keys)
        self._keys.keys = keys
        return map(raise_if_error, self._loader)


def identity(batch: Any) -> Any:
    """Return the batch: it is fetched as a whole, and nothing is left to collate."""
    return batch


def loader_options(workers: int, seed: int, rank: int, is_for_gpu: bool = False) -> dict[str, Any]:
    """Return the arguments of a process's `DataLoader`, and start the server that its workers are forked from."""
    if workers:
        # Otherwise each worker imports PyTorch by itself, which takes seconds.
        multiprocessing.set_forkserver_preload(["__main__", __name__])
        choose_socket_folder()
        start_shielded_server()
    return {
        "num_workers": workers,
        "collate_fn": BatchBuffers() if workers else identity,
        # A forked worker would inherit MPI's connections.
        "multiprocessing_context": "forkserver" if workers else None,
        # It seeds the workers, whose random transforms must differ between replicas.
        "generator": torch.Generator().manual_seed(seed + 4_000_037 * rank),
        "worker_init_fn": shield_worker,
        "persistent_workers": workers > 0,
        "pin_memory": is_for_gpu and workers > 0,
    }


def fit_workers(useful: int, spare_cores: int, local_size: int) -> int:
    """Return how many of the useful workers a rank has cores and shared memory for."""
    if not is_command():
        # Workers import the main script again, which would start another run unless the script expects that.
        return 0
    room = free_shared_memory() // (local_size * WORKER_BYTES)
    return max(0, min(useful, spare_cores, room))


def is_command() -> bool:
    """Return whether the main program is `hvd-gossip` or `python -m hvd_gossip`, and not a script that calls it."""
    path = Path(sys.argv[0] if sys.argv else "")
    return path.name == "hvd-gossip" or path.parts[-2:] == ("hvd_gossip", "__main__.py")
