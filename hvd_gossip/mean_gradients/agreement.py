"""Lets all ranks step with the same gradient, even if their scripts do different things before the step.

Ranks *meet* whenever they synchronize or step, and vote on what they hold. They take a mean if any rank has a gradient
of its own, or if their gradients differ. A rank that wants to step keeps meeting the others until all of them do. So a
rank may synchronize, clip or discard a gradient when others do not, and a rank that has joined needs to know nothing of
the script.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, digest
from hvd_gossip.comm.runtime.communicators import retire
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.bit_vote import Vote
from hvd_gossip.mean_gradients.edits import read_fingerprints, take_fingerprints
from hvd_gossip.mean_gradients.exchange import RankNetwork
from hvd_gossip.mean_gradients.reducer import Reducer
from hvd_gossip.mean_gradients.stragglers import Stragglers
from hvd_gossip.utils.profiling import profile_range

__all__ = ["Agreement", "Step"]


class Step(NamedTuple):
    """What a rank brings to a step.

    Attributes:
        replica: a fingerprint of its parameters, or None if they are not compared.
        options: a fingerprint of its learning rates and other hyperparameters.
        has_scaler: whether a `GradScaler` has called the step.
        overflow: whether that has found an overflow.
        unscale: divides the gradients by the loss scale, if that has not been done.
    """

    replica: int | None = None
    options: int | None = None
    has_scaler: bool = False
    overflow: bool = False
    unscale: Callable[[], object] = lambda: None


class Agreement:
    """The meetings of one optimizer. All ranks create it together.

    Args:
        world: the ranks.
        parameters: whose gradients are averaged, by their positions in the optimizer.
        network: carries them.
        factor: of the mean, which is n for a sum and otherwise 1.
    """

    def __init__(self, world: World, parameters: Mapping[int, Tensor], network: RankNetwork, factor: int) -> None:
        self._parameters = list(parameters.values())
        self._factor = factor
        # Its waits keep `needs_all` also among the peers of a shard, because only such waits notice a rank that joins.
        self._ranks = CollectiveChecks(world.duplicate(), world.name and world.unique_name("steps"))
        self.reducer = Reducer(world, parameters, network)
        self._stragglers = Stragglers(self._ranks)
        self._traffic = network.traffic
        self._holds_mean = False
        self._has_discarded = False
        self._has_new_gradient = False
        self._has_data = False
        self._scales_differ = False
        self._scales_differed = False
        # If a mean was taken for other ranks while this one wanted to step, these are its gradients before that.
        self._set_aside: list[Tensor | None] | None = None

    def add_gradient(self, parameter: Tensor, passes_per_step: int) -> None:
        """Take a gradient from a backward pass."""
        self._has_new_gradient = True
        self.reducer.add_gradient(parameter, passes_per_step)

    def discard(self) -> None:
        """Note that the script resets the gradients."""
        if self._holds_mean:
            self.reducer.drop_errors()
            self._has_discarded = True
            self._holds_mean = False

    def synchronize(self, scale: float | None = None) -> bool:
        """Replace the gradients by their mean. Return False instead if their loss scales differ between ranks."""
        vote = self._meet(None, scale)
        while self._drops_mean(vote):
            vote = self._meet(None, scale)
        return not vote.differs("scale")

    def step(self, step: Step, scale: float) -> Vote:
        """Give all ranks the same unscaled gradients, and return the last vote."""
        while True:
            vote = self._meet(step, scale)
            if vote.differs("scale"):
                step.unscale()
                scale = 1.0
            elif not (vote.any("synchronizes") or self._drops_mean(vote)):
                break
        step.unscale()
        if vote.any("overflow"):
            self.reducer.drop_errors()
        self._stragglers.end_step(self._has_data)
        self._holds_mean = False
        self._has_data = False
        self._set_aside = None
        self._scales_differed = self._scales_differ
        self._scales_differ = False
        return vote

    def _meet(self, step: Step | None, scale: float | None) -> Vote:
        with profile_range("exchange"), self._traffic.timed():
            vote = self._vote(step, scale)
            with self._stragglers.exchanging():
                begin = time.perf_counter()
                self.reducer.rounds.rest()
                self._ranks.wait(vote.is_done, "average its gradients (optimizer.step)")
                self._traffic.waited += time.perf_counter() - begin
                if vote.differs("scale") and not (self._scales_differ or self._scales_differed):
                    # From now on, the gradients are unscaled before they are averaged.
                    self.reducer.drop_errors()
                self._scales_differ |= vote.differs("scale")
                if self._drops_mean(vote):
                    self._drop_mean()
                elif not vote.differs("scale") and (vote.any("has own") or vote.differs("mean")):
                    self._average(vote, is_waiting=step is not None and vote.any("synchronizes"))
        return vote

    def _vote(self, step: Step | None, scale: float | None) -> Vote:
        kinds = self.reducer.kinds()
        if not any(kinds):
            # `model.zero_grad()` does not tell the optimizer.
            self.discard()
        is_new = self._has_new_gradient or not self._holds_mean
        has_own = self.reducer.rounds.is_open or (is_new and any(kinds))
        self._has_data |= has_own
        holds_mean = self._holds_mean and not has_own
        mean = None
        if holds_mean:
            mean = digest(read_fingerprints(take_fingerprints([parameter.grad for parameter in self._parameters])))
        flags = {
            "synchronizes": step is None,
            "has own": has_own,
            "outdated": has_own and not self.reducer.start(),
            "holds mean": holds_mean,
            "has discarded": self._has_discarded,
            "has waited": self._set_aside is not None,
            "has scaler": step and step.has_scaler,
            "overflow": step and step.overflow,
        }
        numbers = {
            "mean": mean,
            "scale": None if scale is None else digest(scale),
            "replica": step and step.replica,
            "options": step and step.options,
        }
        self._has_discarded = False
        vote = Vote(self._ranks, flags, numbers, kinds)
        self._traffic.count_allreduce(torch.from_numpy(vote.message), self._ranks.size)
        return vote

    @staticmethod
    def _drops_mean(vote: Vote) -> bool:
        """Return whether a rank has discarded a mean that others still hold. It may contain that rank's bad batch."""
        return vote.any("has discarded") and vote.any("holds mean")

    def _drop_mean(self) -> None:
        if self._holds_mean and not self._has_new_gradient:
            for index, parameter in enumerate(self._parameters):
                parameter.grad = self._set_aside[index] if self._set_aside else None
        self.reducer.drop_errors()
        self._holds_mean = False
        self._set_aside = None

    def _average(self, vote: Vote, is_waiting: bool) -> None:
        if vote.any("has waited") and not vote.any("has own"):
            self._follow_edits()
        if is_waiting and self._set_aside is None:
            self._set_aside = [None if p.grad is None else p.grad.clone() for p in self._parameters]
        if vote.any("has own"):
            self.reducer.finish(vote, self._ranks, self._factor)
        else:
            self.reducer.average_again(vote)
        self._holds_mean = True
        self._has_new_gradient = False

    def _follow_edits(self) -> None:
        """Let the next mean be that of the ranks which have seen the last one, and have for example clipped it."""
        has_seen = self._set_aside is None
        (count,) = self._ranks.allreduce_sum([has_seen], "average its gradients (optimizer.step)")
        for parameter in self._parameters:
            if parameter.grad is not None and count:
                parameter.grad = parameter.grad * (self._ranks.size / count) if has_seen else None

    def close(self) -> None:
        """End a round that is open, and free the communicators, on all ranks together."""
        self.reducer.rounds.close()
        retire(self._ranks.comm)
