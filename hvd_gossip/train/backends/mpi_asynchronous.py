"""One replica on each rank of an MPI job, each at its own pace."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

from hvd_gossip.asynchronous.pace import join_records
from hvd_gossip.comm.asynchronous.counters import Counters
from hvd_gossip.comm.asynchronous.mixer import PairwiseMixer
from hvd_gossip.comm.asynchronous.super_learners import SuperLearnerMixer
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.train.backends.mpi import MPIBackend
from hvd_gossip.train.interruptions import Request
from hvd_gossip.train.setup import Setup

__all__ = ["AsynchronousMPIBackend"]


class AsynchronousMPIBackend(MPIBackend):
    """This rank's replica under an asynchronous algorithm: a `Backend`.

    An epoch ends when every sample has been used once. A replica that finds none left goes on averaging with the
    others until then. Where a replica dies, what its shard has left of the epoch is not used.

    Args:
        setup: of the run.
        ranks: the world.
    """

    has_common_steps = False

    def __init__(self, setup: Setup, ranks: World) -> None:
        config = setup.config
        assert config.epochs is not None
        self._is_dynamic = config.data.sharding == "dynamic"
        self._is_global = self._is_dynamic or config.lr.progress == "global"
        # The batches that all replicas together have taken of each epoch; behind them, how often each request was made.
        self._counters = ranks.attempt(partial(Counters, ranks, config.epochs + len(Request)))
        self._requests, self._known_requests = config.epochs, [0] * len(Request)
        self._taken = 0
        self._seconds = 0.0
        self._request = Request.NOTHING
        self._replicas = ranks.size
        super().__init__(setup, ranks, self._take if self._is_dynamic else None)
        # Norms are comparable when all replicas have finished an epoch, not step by step.
        self.optimizer.gossip.observers.clear()

    @property
    def _mixer(self) -> PairwiseMixer | SuperLearnerMixer:
        mixer = self.optimizer.gossip.mixer
        assert isinstance(mixer, PairwiseMixer | SuperLearnerMixer)
        return mixer

    def _take(self, epoch: int) -> int:
        """Return the number of the next batch of an epoch."""
        self._taken = self._counters.fetch_and_add(epoch)
        return self._taken

    def _count_steps(self) -> int:
        batches = super()._count_steps()
        return -(-batches // self.replicas) if self._is_dynamic else batches

    def start_epoch(self, epoch: int, step: int = 0) -> None:
        """Start this replica's pass over its shard, or over what all share, or go on after so many steps."""
        self._start = time.perf_counter()
        super().start_epoch(epoch, step)

    @property
    def position(self) -> int:
        """The steps taken so far by this replica, or by all on average."""
        in_epoch = max(0, self._taken // self._replicas - len(self.shards.prefetched))
        return self._epoch * self.steps_per_epoch + in_epoch if self._is_global else super().position

    def load_batches(self) -> bool:
        """Load the next batch, and return whether there was one."""
        self.optimizer.zero_grad()
        self._batch = self._next_batch()
        if self._is_global and not self._is_dynamic:
            self._take(self._epoch)
        has_batch = self._batch is not None
        return self._mixer.any_of_group(has_batch) if isinstance(self._mixer, SuperLearnerMixer) else has_batch

    def compare_requests(self, values: Sequence[int]) -> Sequence[int]:
        """Return the largest request that any rank has made since this epoch began."""
        if values[0]:
            self._counters.fetch_and_add(self._requests + values[0])
        counts = self._counters.values()[self._requests :].tolist()
        self._request = max((r for r in Request if counts[r] > self._known_requests[r]), default=Request.NOTHING)
        return [self._request, *values[1:]]

    def finish_epoch(self) -> Request:
        """Wait for all replicas and exchanges; the model becomes the newest.

        Returns:
            What interrupts the epoch on all ranks, or nothing where it is done.
        """
        self.optimizer.gossip.cancel_pending()
        # A checkpoint divides the epoch into several parts.
        self._seconds += time.perf_counter() - self._start
        request = max(self.group.allgather(self._request))
        self._known_requests = self._counters.values()[self._requests :].tolist()
        self._request = Request.NOTHING
        if request is Request.NOTHING:
            self.norms.observe((self._epoch + 1) * self.steps_per_epoch, is_last=True)
        return request

    def state_dict(self) -> dict[str, Any]:
        """Return model, optimizer, random numbers, and how much of the epoch is taken."""
        taken = [self._epoch, int(self._counters.values()[self._epoch])]
        return {**super().state_dict(), "taken": taken, "prefetched": list(self.shards.prefetched)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue with the replicas that `state_dict` was taken of."""
        super().load_state_dict(state_dict)
        self.shards.prefetched.extend(state_dict["prefetched"])
        if self.group.rank == 0:
            self._counters.fetch_and_add(*state_dict["taken"])
        self.group.barrier()

    def _take_over(self) -> None:
        """Do nothing: replicas have no common step after which batches could be dealt."""

    def details(self) -> dict[str, Any]:
        """Return what each replica has done at its own pace in this epoch, and which ranks have died, if any."""
        record = self._mixer.record()
        # Waits outside the steps count too. They exceed the steps' time if a run resumes at the end of an epoch.
        record["compute_seconds"] = [max(0.0, self._seconds - record["wait_seconds"][0])]
        self._seconds = 0.0
        return {"asynchrony": join_records(self.group.allgather(record)), **super().details()}
