"""Replicas in one process that train at their own pace, on virtual time."""

from __future__ import annotations

from collections import deque
from typing import Any

import torch

from hvd_gossip.train.backends.clocks import event_simulator
from hvd_gossip.train.backends.loading import Batch, BatchKey, BatchReader
from hvd_gossip.train.backends.sampling import Batches
from hvd_gossip.train.backends.simulated import SimulatedBackend, clock_entries
from hvd_gossip.train.backends.step_losses import Losses, StepLosses
from hvd_gossip.train.setup import Setup

__all__ = ["AsynchronousSimulation", "Passes"]


class Passes:
    """The batches of one replica, or those that all share, one pass after the other, each in the order of that epoch.

    Args:
        batches: in an order that follows from the epoch.
        reader: reads them in this process, because nobody knows in advance which replica comes next.

    Attributes:
        epoch: of the pass.
        position: batches of the pass that were taken.
    """

    def __init__(self, batches: Batches, reader: BatchReader) -> None:
        self._batches = batches
        self._reader = reader
        self.set(0, 0)

    def next(self) -> Batch | None:
        """Return the next batch, or None for an empty shard."""
        if self.position == len(self._batches):
            self.set(self.epoch + 1, 0)
        if not len(self._batches):
            return None
        self.position += 1
        return self._reader.read(BatchKey(next(self._order), self.epoch))

    def set(self, epoch: int, position: int) -> None:
        """Continue behind so many batches of a pass."""
        self.epoch, self.position = epoch, position
        self._order = self._batches.epoch(epoch, position)


class AsynchronousSimulation(SimulatedBackend):
    """n simulated replicas of an asynchronous algorithm: a `Backend`.

    A step is n gradient steps, whoever takes them, and an epoch has as many gradient steps as the data has batches. A
    fast replica begins its next pass over its shard, or the next order that all share, while a slow one still computes.

    Args:
        setup: of the run.
    """

    def __init__(self, setup: Setup) -> None:
        self._is_dynamic = setup.config.data.sharding == "dynamic"
        super().__init__(setup)
        self._passes = [Passes(order, self.loader.reader) for order in self._orders()]
        self._events = event_simulator(self.sim, setup.config, self._take_batch)
        self._epoch_losses: list[StepLosses] = []
        # The label density and the weight of each replica's batches whose losses are not recorded yet.
        self._begun: list[deque[tuple[float, float]]] = [deque() for _ in range(self.replicas)]
        if setup.counts_labels:
            self.sim.gradients.weights = torch.ones(self.replicas, dtype=torch.float64, device=self._device)

    def _orders(self) -> list[Batches]:
        """Return the batches of each replica, or those that all share."""
        return [self.shards.build(0, is_shared=True)] if self._is_dynamic else self.shards.batches

    def _count_steps(self) -> int:
        return -(-sum(map(len, self._orders())) // self.replicas)

    def _take_batch(self, replica: int) -> Batch | None:
        """Return the next batch of a replica as the model sees it."""
        with self.shards.waiting:
            passes = self._passes[replica % len(self._passes)]
            batch = passes.next()
            prepared = self.shards.prepare(batch, replica, passes.epoch, passes.position)
        count = self.shards.counts[replica]
        [weight] = self._step_weights([count])
        self._begin(replica, count.density, weight)
        return prepared

    def _begin(self, replica: int, density: float, weight: float) -> None:
        self._begun[replica].append((density, weight))
        if self.sim.gradients.weights is not None:
            self.sim.gradients.weights[replica] = weight

    def start_epoch(self, epoch: int, step: int = 0) -> None:
        """Let graphs and records belong to an epoch, of which so many steps are done."""
        self.sim.stack.train()
        self._steps_left = self.steps_per_epoch - step
        self.sim.epoch = epoch
        if not step:
            self._epoch_losses = [StepLosses() for _ in range(self.replicas)]

    def load_batches(self) -> bool:
        """Return whether the epoch has a step left; each replica takes a batch when it begins to compute."""
        self._steps_left -= 1
        return self._steps_left >= 0

    def step(self) -> None:
        """Let all replicas together take n gradient steps."""
        for rank, loss in self._events.run(self.replicas):
            density, _ = self._begun[rank].popleft()
            self._epoch_losses[rank].append(loss, density)
        self.norms.observe(self.sim.step_count + 1, is_last=not self._steps_left)
        self.sim.step_count += 1

    def _first_losses(self) -> Losses:
        return next(filter(None, self._epoch_losses), StepLosses()).all()

    def _replica_losses(self) -> list[Losses]:
        """Return each replica's losses in the steps of the epoch that it has finished."""
        return [losses.all() for losses in self._epoch_losses]

    def details(self) -> dict[str, Any]:
        return clock_entries(self._events.seconds, self._events.pace)

    def state_dict(self) -> dict[str, Any]:
        """Return replicas, events to come, and the place of each replica in its data."""
        return {
            "events": self._events.state_dict(),
            "augmentation": self.shards.random_states(),
            "passes": [(passes.epoch, passes.position) for passes in self._passes],
            "losses": [losses.state_dict() for losses in self._epoch_losses],
            "begun": [begun[-1] if begun else None for begun in self._begun],
            "norms": self.norms.state_dict(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._events.load_state_dict(state_dict["events"])
        self.shards.set_random_states(state_dict["augmentation"])
        for passes, (epoch, position) in zip(self._passes, state_dict["passes"], strict=True):
            passes.set(epoch, position)
        self._epoch_losses = [StepLosses.from_state(losses, self._device) for losses in state_dict["losses"]]
        for replica, begun in enumerate(state_dict["begun"]):
            if begun:
                self._begin(replica, *begun)
        self.norms.load_state_dict(state_dict["norms"])
