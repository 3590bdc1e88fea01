"""The sampler that divides the rest of an epoch among the ranks that a job has at the moment."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sized
from itertools import cycle, islice

from torch.utils.data import Sampler

from hvd_gossip.comm.runtime import world

__all__ = ["ElasticSampler"]


class ElasticSampler(Sampler[int]):
    """A distributed sampler that continues an epoch after the number of ranks has changed.

    Pass it to `TorchState`, call `record_batch` after each batch, and call `set_epoch` between epochs. Each sample is
    then used once per epoch. Only the last batch may repeat some, so that all ranks have equally many. The order is
    that of Horovod's sampler.

    Args:
        dataset: The data set, whose length must not change.
        shuffle: Whether each epoch has its own random order.
        seed: The seed of that order, identical on all ranks.

    Attributes:
        epoch: The current epoch.
        processed_num: The number of samples that all ranks together have recorded in it.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> sampler = hvd.elastic.ElasticSampler(range(5), shuffle=False)
        >>> sampler.record_batch(0, batch_size=2)
        >>> sampler.reset()
        >>> list(sampler)
        [2, 3, 4]
    """

    def __init__(self, dataset: Sized, shuffle: bool = True, seed: int = 0) -> None:
        self.dataset = dataset
        self.shuffle = shuffle
        self.seed = seed
        self.epoch = 0
        self.processed_num = 0
        self._is_resumed = False
        self.reset()

    def set_epoch(self, epoch: int) -> None:
        """Begin an epoch, and forget the recorded samples.

        Call it at the end of an epoch or at its beginning. Unlike Horovod's sampler, this one keeps its record if it
        has just been restored in the middle of the same epoch.
        """
        if epoch != self.epoch or not self._is_resumed:
            self.processed_num = 0
        self.epoch = epoch
        self.reset()

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Record that each rank has used `batch_size` more samples. `batch_idx` is not used, as in Horovod."""
        self.processed_num += batch_size * self.num_replicas
        self._is_resumed = False

    def state_dict(self) -> dict[str, int]:
        """Return the epoch and the record."""
        return {"epoch": self.epoch, "processed_num": self.processed_num}

    def load_state_dict(self, state_dict: Mapping[str, int]) -> None:
        """Continue with the samples that had not been recorded."""
        self.epoch = state_dict["epoch"]
        self.processed_num = state_dict["processed_num"]
        self._is_resumed = True
        self.reset()

    def reset(self) -> None:
        """Divide the samples that have not been recorded among the current ranks."""
        self.num_replicas = world.current().size
        self.rank = world.current().rank
        order = list(range(len(self.dataset)))
        if self.shuffle:
            random.Random(self.seed + self.epoch).shuffle(order)
        self.remaining_indices = order[self.processed_num :]
        self.num_samples = -(-len(self.remaining_indices) // self.num_replicas)
        self.total_size = self.num_samples * self.num_replicas

    def __iter__(self) -> Iterator[int]:
        self._is_resumed = False
        self.indices = list(islice(cycle(self.remaining_indices), self.rank, self.total_size, self.num_replicas))
        return iter(self.indices)

    def __len__(self) -> int:
        return self.num_samples
