"""One `step` of a distributed optimizer whose replicas keep no common clock."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from hvd_gossip.algorithms.adpsgd import decayed_for
from hvd_gossip.comm.asynchronous.mixer import PairwiseMixer
from hvd_gossip.comm.asynchronous.super_learners import SuperLearnerMixer
from hvd_gossip.comm.runtime.failures import failures_ignored
from hvd_gossip.comm.transport.headers import Guard
from hvd_gossip.graphs import Schedule
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.torch.engine.base import Closure, Owner, Update
from hvd_gossip.torch.engine.mixing.engine import MixingEngine

__all__ = ["AsynchronousEngine"]


def ignoring_failures(call: Callable[[], Any]) -> Any:
    """Return the result of a call that needs other ranks, or None if one has died; the gain then stays as it is."""
    with failures_ignored():
        return call()
    return None


class AsynchronousEngine(MixingEngine):
    """Runs an asynchronous algorithm: between two steps the parameters are a snapshot, and exchanges go on with a copy.

    If the learners are groups of ranks, these step with the mean gradient of their group.
    """

    mixer: PairwiseMixer | SuperLearnerMixer
    waits_for_neighbors = False

    def __init__(self, runner: Owner) -> None:
        super().__init__(runner)
        self.shares_gradients = isinstance(self.mixer, SuperLearnerMixer)
        self._passes.is_shared = self.shares_gradients

    @property
    def needs_gradient_first(self) -> bool:
        """Return True: the gradient belongs to the model as it was, not to what exchanges have made of it."""
        return True

    @property
    def _guard(self) -> Guard:
        return ignoring_failures if self._world.may_lose_ranks else super()._guard

    def _bind(self) -> None:
        with self.flat:
            self.mixer.bind(self.flat)

    def declare_replaced(self, tensors: Sequence[Tensor]) -> None:
        self.mixer.declare(self.flat.slots_of(tensors))

    def set_schedule(self, schedule: Schedule) -> None:
        self.mixer.set_schedule(schedule, self.requested_algorithm.pairing(schedule).momentum)

    def transform_gradient(self, g: Buffers) -> None:
        if isinstance(self.mixer, SuperLearnerMixer):
            self.mixer.average_gradients(g)
        else:
            super().transform_gradient(g)

    def _update(self, update: Update, closure: Closure | None) -> Any:
        if not self.algorithm.has_global_momentum:
            return super()._update(update, closure)
        with decayed_for(self.optimizer, self.mixer.elapsed):
            return super()._update(update, closure)

    def cancel_pending(self) -> None:
        """Complete all exchanges, on all ranks together, and make the newest parameters visible."""
        with self._parameters.following_average(), self.flat as x:
            self.mixer.flush(x)
