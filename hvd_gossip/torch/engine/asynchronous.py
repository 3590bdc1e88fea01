"""One `step` of a distributed optimizer whose replicas keep no common clock."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from hvd_gossip.algorithms.adpsgd import decayed_for
from hvd_gossip.comm.asynchronous.mixer import PairwiseMixer
from hvd_gossip.comm.asynchronous.super_learners import SuperLearnerMixer
from hvd_gossip.comm.runtime.failures import failures_ignored
from hvd_gossip.comm.transport.background_means import Guard
from hvd_gossip.graphs import Schedule
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.torch.engine.runner import OptimizerRunner

__all__ = ["AsynchronousRunner", "SuperLearnerRunner"]


def ignoring_failures(call: Callable[[], Any]) -> Any:
    """Return the result of a call that needs other ranks, or None if one has died; the gain then stays as it is."""
    with failures_ignored():
        return call()
    return None


class AsynchronousRunner(OptimizerRunner):
    """Runs an asynchronous algorithm: between two steps the parameters are a snapshot, and exchanges go on with a copy.

    See `OptimizerRunner` for the arguments.
    """

    mixer: PairwiseMixer | SuperLearnerMixer
    waits_for_neighbors = False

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

    def step(self, update: Callable[[], None]) -> None:
        """Take one whole step; `update` is the optimizer's own."""

        def decayed_update() -> None:
            with decayed_for(self.optimizer, self.mixer.elapsed):
                update()

        super().step(decayed_update if self.algorithm.has_global_momentum else update)

    def cancel_pending(self) -> None:
        """Complete all exchanges, on all ranks together, and make the newest parameters visible."""
        with self.parameters.following_average(), self.flat as x:
            self.mixer.flush(x)


class SuperLearnerRunner(AsynchronousRunner):
    """Runs an asynchronous algorithm whose learners are groups of ranks: they step with the group's mean gradient.

    See `OptimizerRunner` for the arguments.
    """

    mixer: SuperLearnerMixer
    exchanges_gradients = shares_gradients = True

    def transform_gradient(self, g: Buffers) -> None:
        self.mixer.average_gradients(g)
