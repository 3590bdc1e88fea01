"""The mean of `algorithm="allreduce"` during the backward pass, by the library that `allreduce_backend` names.

A `Reducer` sends copies of the gradients, and takes the mean again if a script has edited them. The result is therefore
that of one allreduce in the step, up to the order of its sums.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial

import torch
from torch import Tensor

from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.runtime import progress_thread
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import retire
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.headers import Header
from hvd_gossip.mean_gradients.exchange import RankNetwork
from hvd_gossip.mean_gradients.horovod_rounds import HorovodRounds
from hvd_gossip.mean_gradients.reducer import Receiver, Reducer
from hvd_gossip.mean_gradients.rounds import Rounds
from hvd_gossip.utils.profiling import profile_range

__all__ = ["Baseline", "create_baseline"]

HOROVOD_PART = 1 / 32
"""The part of the gradients in a bucket. Horovod's optimizer sends each tensor at once, so buckets have to be short."""
HOROVOD_MIN_SCALE = 1 / 4
"""Lets a model of 70,000 parameters have so many buckets too."""
THREAD_PART = 1 / 16
"""The part for other libraries, whose buckets each cost a turn of a Python thread."""


def create_baseline(
    world: World, parameters: Sequence[Tensor], mixer: AllreduceMixer, choice: TransportChoice, factor: int
) -> Baseline | None:
    """Return None where overlap is impossible, or gains nothing as between the CPUs of a node. All ranks call this.

    Args:
        world: the ranks.
        parameters: whose gradients are averaged.
        mixer: has the library and counts the traffic. It is bound to the parameters.
        choice: that of the mixer.
        factor: of the mean, which is n for a sum and otherwise 1.
    """
    gains = world.spans_nodes or not all(parameter.is_cpu for parameter in parameters)
    has_values = any(parameter.numel() for parameter in parameters)
    if not all(world.allgather(gains and has_values and progress_thread.is_allowed())):
        return None
    kind = HorovodBaseline if mixer.uses_horovod else ThreadBaseline
    return kind(world, parameters, mixer, RankNetwork(world, choice, None, mixer.traffic), factor)


class Baseline(ABC):
    """Averages the gradients of one optimizer. Subclasses have the reducer, and take the vote that ends its round."""

    _reducer: Reducer
    _ranks: CollectiveChecks | None = None

    def __init__(self, network: RankNetwork, factor: int) -> None:
        self._network = network
        self._factor = factor

    @abstractmethod
    def _vote(self, is_outdated: bool, flags: Sequence[bool]) -> tuple[bool, list[bool]]:
        """Return whether the round has to be repeated, and which flags any rank has set."""

    @abstractmethod
    def close(self) -> None:
        """End a round that is open, and free the communicators, on all ranks together."""

    def begin_pass(self, passes_per_step: int) -> Receiver:
        """Return the function that takes the gradients of a backward pass."""
        return self._reducer.begin_pass(passes_per_step)

    def discard(self) -> None:
        """Note that the script resets the gradients."""
        self._reducer.forget_gradients()

    def average(self, overflow: bool, may_edit: bool) -> tuple[Iterator[Tensor], bool]:
        """Replace the gradients by their mean.

        Args:
            overflow: whether the `GradScaler` of this rank has found an overflow.
            may_edit: whether the script may edit its gradients between the next backward pass and their mean.

        Returns:
            The extremes of the mean, which are computed only on demand, and whether any rank has found an overflow.
        """
        reducer = self._reducer
        with profile_range("exchange"), self._network.traffic.timed():
            own = [overflow, *reducer.kinds()]
            is_outdated, (overflow, *kinds) = self._vote(not reducer.start(), own)
            reducer.complete(is_outdated)
            means = reducer.unpacked_means()
            reducer.commit(kinds, 0, self._ranks, self._factor)
        reducer.check_edits(may_edit)
        return extremes(means), overflow


class HorovodBaseline(Baseline):
    """Hands each bucket to Horovod."""

    _reducer: Reducer[HorovodRounds]

    def __init__(
        self, world: World, parameters: Sequence[Tensor], mixer: AllreduceMixer, network: RankNetwork, factor: int
    ) -> None:
        super().__init__(network, factor)
        rounds = partial(HorovodRounds, world, mixer)
        self._reducer = Reducer(world, dict(enumerate(parameters)), network, rounds, HOROVOD_PART, HOROVOD_MIN_SCALE)

    def _vote(self, is_outdated: bool, flags: Sequence[bool]) -> tuple[bool, list[bool]]:
        return self._reducer.rounds.vote(is_outdated, flags)

    def close(self) -> None:
        self._reducer.rounds.close()
        self._network.graphs.free()


class ThreadBaseline(Baseline):
    """Lets a second thread call the allreduce of MPI, NCCL or Gloo for each bucket."""

    _reducer: Reducer[Rounds]
    _ranks: CollectiveChecks

    def __init__(
        self, world: World, parameters: Sequence[Tensor], mixer: AllreduceMixer, network: RankNetwork, factor: int
    ) -> None:
        super().__init__(network, factor)
        mixer.prepare_buckets()
        network.allreduce = mixer.mean_of_bucket
        self._ranks = CollectiveChecks(world.duplicate(), world.name and world.unique_name("steps"))
        rounds = partial(Rounds, world, network)
        self._reducer = Reducer(world, dict(enumerate(parameters)), network, rounds, THREAD_PART)

    def _vote(self, is_outdated: bool, flags: Sequence[bool]) -> tuple[bool, list[bool]]:
        vote = Header(self._ranks, {"is_outdated": is_outdated}, {}, flags)
        self._network.traffic.count_allreduce(torch.from_numpy(vote.message), self._ranks.size)
        self._reducer.rounds.rest()
        self._ranks.wait(vote.is_done, "average its gradients (optimizer.step)")
        return vote.any("is_outdated"), vote.bits()

    def close(self) -> None:
        self._reducer.rounds.close()
        retire(self._ranks.comm)


def extremes(vectors: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield the minima and maxima of some vectors, which are NaN if any value is. Each device needs only one look."""
    found = defaultdict[torch.device, list[Tensor]](list)
    for vector in vectors:
        found[vector.device] += torch.aminmax(vector)
    yield from map(torch.stack, found.values())
