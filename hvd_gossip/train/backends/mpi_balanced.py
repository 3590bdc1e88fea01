"""One replica on each rank, with batches that follow the speeds of the ranks."""

from __future__ import annotations

from hvd_gossip.balance.loader import BalancedLoader
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.train.backends.loading import Batch, TrainingSet, raise_if_error
from hvd_gossip.train.backends.mpi import MPIBackend
from hvd_gossip.train.backends.sampling import Batches
from hvd_gossip.train.setup import Setup

__all__ = ["BalancedMPIBackend"]


class BalancedMPIBackend(MPIBackend):
    """Trains on the global batches of static shards, divided by speed. The shards remain for BatchNorm's statistics."""

    def __init__(self, setup: Setup, ranks: World) -> None:
        super().__init__(setup, ranks)
        config = setup.config
        sampler = None
        if setup.epoch_samples:
            sampler = Batches(self.task, config.data, 1, 0, config.seed, length=setup.epoch_samples).sampler
        self._samples = TrainingSet(self.loader.reader, len(self.task.train), self.task.min_batch_size)
        self._balanced = BalancedLoader(
            self._samples,
            config.data.step_samples,
            shuffle=sampler is None,
            sampler=sampler,
            seed=config.seed,
            min_batch_size=self.task.min_batch_size,
            **self.loader.options,
        )
        self.steps_per_epoch = self._epoch_steps = len(self._balanced)

    def start_epoch(self, epoch: int, step: int = 0) -> None:
        super().start_epoch(epoch, step)
        samples = step * self._balanced.batch_size * self.group.size
        self._balanced.load_state_dict(self._balanced.state_dict() | {"epoch": epoch, "samples": samples})
        self._samples.epoch.fill_(epoch)
        self._batches = iter(self._balanced)

    def _start_shards(self, epoch: int, step: int) -> None:
        self.shards.taken = step

    def _next_batch(self) -> Batch | None:
        with self.shards.waiting:
            batch = raise_if_error(next(self._batches))
            self.shards.taken += 1
            self._share = self._balanced.weight
            return self.shards.prepare(batch, 0, self._epoch, self.shards.taken)

    def details(self) -> dict[str, object]:
        """Also return the batch size of each rank at the end of the epoch."""
        return super().details() | {"shares": self._balanced.shares}
