"""A loader for simulations on a GPU, which trains many replicas faster than the host could read their batches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import batched, chain, groupby

import numpy as np
import torch

from hvd_gossip.tasks.resident import ResidentReader, resident_reader
from hvd_gossip.train.backends.loading import Batch, BatchKey, BatchReader, Loader, in_format, loader_options
from hvd_gossip.train.setup import Setup

__all__ = ["ResidentLoader", "resident_loader"]

MIN_BATCHES = 16
"""At least this many batches are read at once, and otherwise those of one step."""


class ResidentLoader(Loader):
    """Reads the same batches as a `Loader`, but from copies of the datasets on the GPU.

    Args:
        reader: has the seeds and the memory format.
        train: reads training batches.
        test: reads test batches.
        replicas: the number of batches in a step.
    """

    def __init__(self, reader: BatchReader, train: ResidentReader, test: ResidentReader, replicas: int) -> None:
        super().__init__(reader, loader_options(0, 0, 0))
        self._train = train
        self._test = test
        self._count = max(replicas, MIN_BATCHES)

    def load(self, keys: Iterable[BatchKey]) -> Iterator[Batch]:
        """Return the batches of these keys."""
        for _, of_one_set in groupby(keys, lambda key: key.epoch is None):
            for block in batched(of_one_set, self._count):  # noqa: B911
                yield from self._read(block)

    def _read(self, keys: tuple[BatchKey, ...]) -> Iterator[Batch]:
        lengths = [len(key.indices) for key in keys]
        indices = torch.from_numpy(np.fromiter(chain.from_iterable(key.indices for key in keys), np.int64))
        if keys[0].epoch is None:
            inputs, targets = self._test(indices, ())
        else:
            generators = (torch.Generator().manual_seed(self.reader.seed_of(key)) for key in keys)
            inputs, targets = self._train(indices, zip(lengths, generators, strict=True))
        inputs = in_format(inputs, self.reader.memory_format)
        return zip(inputs.split(lengths), targets.split(lengths), strict=True)


def resident_loader(setup: Setup, reader: BatchReader, device: torch.device, replicas: int) -> Loader | None:
    """Return a `ResidentLoader` if the task's datasets and the options of the run allow one."""
    task = setup.task
    # Asynchronous replicas take their batches one at a time.
    if setup.config.data.workers or setup.algorithm.asynchronous or not reader.is_seeded_and_plain:
        return None
    train = resident_reader(task.train, task.augment, device)
    test = train and resident_reader(task.test, None, device)
    return ResidentLoader(reader, train, test, replicas) if train and test else None
