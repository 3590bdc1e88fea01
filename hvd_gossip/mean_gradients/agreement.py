"""Lets all ranks step with the same gradient, even if their scripts do different things before the step.

Ranks *meet* whenever they read a norm, clip, synchronize or step, and vote on what they hold. `decide` turns the tally
into an action. A rank keeps meeting the others until `may_leave` finds that none of them is behind it. So a rank may
synchronize, clip or discard a gradient when others do not, and a rank that has joined needs to know nothing of the
script.

A mean that is taken only to read a norm is *tentative*. If more gradients follow, it is undone without a trace.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, digest
from hvd_gossip.comm.runtime.communicators import retire
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.headers import Header
from hvd_gossip.compression.fingerprints import read_fingerprints, take_fingerprints
from hvd_gossip.mean_gradients.edit_check import EditCheck
from hvd_gossip.mean_gradients.exchange import RankNetwork
from hvd_gossip.mean_gradients.reducer import Receiver, Reducer
from hvd_gossip.mean_gradients.rounds import Rounds
from hvd_gossip.mean_gradients.tentative import TentativeMean, copy_gradients
from hvd_gossip.utils.profiling import profile_range
from hvd_gossip.utils.timer import Blocked
from hvd_gossip.utils.torch_internals import version_of

__all__ = [
    "Action",
    "Agreement",
    "Call",
    "Clipping",
    "Flags",
    "Intent",
    "Mistakes",
    "Step",
    "Tally",
    "decide",
    "may_leave",
]


class Intent(Enum):
    """Why a rank needs the mean."""

    READ = auto()
    CLIP = auto()
    SYNCHRONIZE = auto()
    STEP = auto()


class Call(NamedTuple):
    """The function that a script has called, and the loss scale of the gradients if that is known."""

    name: str = "optimizer.synchronize"
    intent: Intent = Intent.SYNCHRONIZE
    scale: float | None = None


class Clipping(NamedTuple):
    """After how many backward passes a rank has last clipped, and whether it has clipped the mean."""

    passes: int
    is_mean: bool


class Step(NamedTuple):
    """What a rank brings to a step.

    Attributes:
        replica: a fingerprint of its parameters, or None if they are not compared.
        options: a fingerprint of its learning rates and other hyperparameters.
        has_scaler: whether a `GradScaler` has called the step.
        overflow: whether that has found an overflow.
        unscale: divides the gradients by the loss scale, if that has not been done.
        clipping: what it has clipped without calling `synchronize`.
        has_short_group: whether it has clipped its own gradients where other steps clip the mean.
        has_replaced_mean: whether it has clipped several means, and then replaced the last one.
    """

    replica: int | None = None
    options: int | None = None
    has_scaler: bool = False
    overflow: bool = False
    unscale: Callable[[], object] = lambda: None
    clipping: Clipping | None = None
    has_short_group: bool = False
    has_replaced_mean: bool = False


class Flags(NamedTuple):
    """What a rank says of itself.

    Attributes:
        reads: it only reads a norm, and may add more gradients.
        is_before_step: it has not reached the step.
        has_own: it has a gradient that is not averaged yet.
        is_outdated: that has changed since copies of it were sent.
        has_edited: its own gradient may have changed since its last backward pass.
        has_asked: its script has called `synchronize` for the last mean.
        holds_mean: it has the last mean, which the script may have edited.
        asks_to_compare: it has done more to that mean than clip its norm, in a step that compares no means.
        has_discarded: it has discarded the last mean.
        has_waited: its script has not seen the last mean, which was taken for other ranks.
        has_scaler: as in `Step`.
        overflow: as in `Step`.
        has_short_group: as in `Step`.
        has_replaced_mean: as in `Step`.
    """

    reads: bool = False
    is_before_step: bool = False
    has_own: bool = False
    is_outdated: bool = False
    has_edited: bool = False
    has_asked: bool = False
    holds_mean: bool = False
    asks_to_compare: bool = False
    has_discarded: bool = False
    has_waited: bool = False
    has_scaler: bool = False
    overflow: bool = False
    has_short_group: bool = False
    has_replaced_mean: bool = False


class Tally(NamedTuple):
    """The result of a vote, which is the same on all ranks.

    Attributes:
        anyone: the flags that at least one rank has set.
        kinds: the bits of `Reducer.kinds` that at least one rank has set.
        checksum: of all that was said.
    """

    anyone: Flags = Flags()
    means_differ: bool = False
    scales_differ: bool = False
    replicas_differ: bool = False
    options_differ: bool = False
    clipping_differs: bool = False
    kinds: Sequence[bool] = ()
    checksum: int = 0


class Mistakes(NamedTuple):
    """What forbids a step. It is the same on all ranks.

    Attributes:
        edited: a parameter whose gradient was edited in a way that does not carry over to the mean.
        uses_mean_as_own: whether the scripts treat a mean that they have not asked for as their own gradient.
        uneven_clipping: the clipping of each rank, if only some of them have clipped the mean.
        has_short_group: as in `Step`.
    """

    edited: Tensor | None
    uses_mean_as_own: bool
    uneven_clipping: list[Clipping | None]
    has_short_group: bool


class Action(Enum):
    """What all ranks do after a vote."""

    DROP = auto()
    """Give up a mean that one rank has discarded. It may contain that rank's bad batch."""
    UNSCALE = auto()
    """Take no mean until the gradients are divided by their different loss scales."""
    AVERAGE = auto()
    COMPARE = auto()
    """Vote again with fingerprints of the means, and do so in all later steps."""
    AVERAGE_EDITS = auto()
    """Average means that the scripts have edited differently."""
    KEEP = auto()


def decide(tally: Tally) -> Action:
    """Return what all ranks do."""
    if tally.anyone.has_discarded and tally.anyone.holds_mean:
        return Action.DROP
    if tally.scales_differ:
        return Action.UNSCALE
    if tally.anyone.has_own:
        return Action.AVERAGE
    if tally.anyone.asks_to_compare:
        return Action.COMPARE
    return Action.AVERAGE_EDITS if tally.means_differ else Action.KEEP


def may_leave(tally: Tally, intent: Intent) -> bool:
    """Return whether a rank goes on with its script after that action, or has to meet the others again."""
    action = decide(tally)
    if action in (Action.DROP, Action.COMPARE):
        return False
    if action is Action.UNSCALE:
        return intent is not Intent.STEP
    if intent is Intent.STEP:
        return not tally.anyone.is_before_step
    return intent is Intent.READ or not tally.anyone.reads


class Agreement:
    """The meetings of one optimizer. All ranks create it together.

    Args:
        world: the ranks.
        parameters: whose gradients are averaged, by their positions in the optimizer.
        network: carries them.
        factor: of the mean, which is n for a sum and otherwise 1.

    Attributes:
        reducer: takes the means.
        edits: checks what the script does to the gradients.
        find_forbidden_edit: returns a parameter whose gradient was edited in a way that the method does not allow.
    """

    def __init__(self, world: World, parameters: Mapping[int, Tensor], network: RankNetwork, factor: int) -> None:
        self._parameters = list(parameters.values())
        self._factor = factor
        # Its waits keep `needs_all` also among the peers of a shard, because only such waits notice a rank that joins.
        self._ranks = CollectiveChecks(world.duplicate(), world.name and world.unique_name("steps"))
        self.reducer = Reducer(world, parameters, network, partial(Rounds, world, network))
        self.edits = EditCheck(self.reducer.buckets, self._ranks)
        self.find_forbidden_edit = self.edits.find_harmful_edit
        self._edited: Tensor | None = None
        self._has_edited_apart = False
        self._traffic = network.traffic
        self._holds_mean = False
        self._has_asked = False
        self._has_discarded = False
        self._has_new_gradient = False
        self._scales_differ = False
        self._scales_differed = False
        self._compares_always = False
        # The version counters that the mean has after `clip_grad_norm_`, which writes each gradient once.
        self._clipped_versions: list[int] | None = None
        self._tentative: TentativeMean | None = None
        # If a mean was taken while this rank waited for others, these are its gradients before that.
        self._set_aside: list[Tensor | None] | None = None

    def begin_pass(self, passes_per_step: int) -> Receiver:
        """Return the function that takes the gradients of a backward pass."""
        self._has_new_gradient = True
        return self.reducer.begin_pass(passes_per_step)

    def discard(self) -> None:
        """Note that the script resets the gradients."""
        self.reducer.forget_gradients()
        self.edits.forget()
        if self._holds_mean:
            self._has_discarded = True
            self._give_up_mean()

    @property
    def has_to_take_back(self) -> bool:
        """Whether `take_back` has to be called before a backward pass adds to the gradients."""
        return self._tentative is not None or (self._holds_mean and self._factor != 1 and not self._has_asked)

    @torch.no_grad()
    def take_back(self) -> bool:
        """Turn a mean that the script has not asked for into this rank's part of the next one.

        Return whether the rank has its own gradients again. Otherwise it has an equal share of the edited mean.
        """
        if not self.has_to_take_back:
            return False
        self.reducer.forget_writes()
        tentative = self._tentative
        self._tentative = None
        self._holds_mean = False
        if tentative and tentative.undo():
            return True
        self.edits.forget()
        for parameter in self._parameters if self._factor != 1 else ():
            if parameter.grad is not None:
                parameter.grad.div_(self._factor)
        return False

    def synchronize(self, call: Call) -> bool:
        """Replace the gradients by their mean. Return False instead if their loss scales differ between ranks."""
        tally = self._meet(call, Step())
        while not may_leave(tally, call.intent):
            tally = self._meet(call, Step())
        self._set_aside = None
        self._has_asked = call.intent is Intent.SYNCHRONIZE
        if call.intent is Intent.CLIP and not self._compares_means:
            self._clipped_versions = [version + 1 for version in self._read_versions()]
        return not tally.scales_differ

    def step(self, step: Step, scale: float) -> tuple[Tally, Mistakes]:
        """Give all ranks the same unscaled gradients. Return the last tally, and the mistakes since the last step."""
        call = Call("optimizer.step", Intent.STEP, scale)
        tally = self._meet(call, step)
        while not may_leave(tally, call.intent):
            if decide(tally) is Action.UNSCALE:
                step.unscale()
                call = call._replace(scale=1.0)
            tally = self._meet(call, step)
        mistakes = Mistakes(
            edited=self._edited,
            uses_mean_as_own=self._has_edited_apart or tally.anyone.has_replaced_mean,
            uneven_clipping=self._ranks.allgather(step.clipping) if tally.clipping_differs else [],
            has_short_group=tally.anyone.has_short_group,
        )
        self._edited = None
        self._has_edited_apart = False
        self.edits.end_step()
        step.unscale()
        if tally.anyone.overflow:
            self.reducer.drop_errors()
        self._holds_mean = False
        self._has_asked = False
        self._set_aside = None
        self._scales_differed = self._scales_differ
        self._scales_differ = False
        return tally, mistakes

    def _meet(self, call: Call, step: Step) -> Tally:
        with profile_range("exchange"), self._traffic.timed(), Blocked():
            vote = self._vote(call, step)
            begin = time.perf_counter()
            self.reducer.rounds.rest()
            self._ranks.wait(vote.is_done, f"average its gradients ({call.name})")
            self._traffic.waited += time.perf_counter() - begin
            tally = Tally(Flags(**vote.flags()), **vote.differences(), kinds=vote.bits(), checksum=vote.checksum())
            self._act(tally, is_waiting=not may_leave(tally, call.intent))
            self.reducer.forget_writes()
        return tally

    def _vote(self, call: Call, step: Step) -> Header:
        kinds = self.reducer.kinds()
        if not any(kinds):
            # `model.zero_grad()` does not tell the optimizer.
            self.discard()
        is_new = self._has_new_gradient or not self._holds_mean
        has_own = self.reducer.rounds.is_open or (is_new and any(kinds))
        is_outdated = has_own and not self.reducer.start(kinds)
        if has_own:
            self.edits.look(self.reducer.changed)
        holds_mean = self._holds_mean and not has_own
        flags = Flags(
            reads=call.intent is Intent.READ,
            is_before_step=call.intent is not Intent.STEP,
            has_own=has_own,
            is_outdated=is_outdated,
            has_edited=self.edits.has_seen_edit,
            has_asked=self._has_asked,
            holds_mean=holds_mean,
            asks_to_compare=holds_mean and not (self._compares_means or self._has_only_clipped()),
            has_discarded=self._has_discarded,
            has_waited=self._set_aside is not None,
            has_scaler=step.has_scaler,
            overflow=step.overflow,
            has_short_group=step.has_short_group,
            has_replaced_mean=step.has_replaced_mean,
        )
        numbers = {
            "means_differ": self._fingerprint() if holds_mean and self._compares_means else None,
            "scales_differ": None if call.scale is None else digest(call.scale),
            "replicas_differ": step.replica,
            "options_differ": step.options,
            "clipping_differs": step.clipping.is_mean if step.clipping else None,
        }
        self._has_discarded = False
        self._clipped_versions = None
        vote = Header(self._ranks, flags._asdict(), numbers, kinds)
        self._traffic.count_allreduce(torch.from_numpy(vote.message), self._ranks.size)
        return vote

    @property
    def _compares_means(self) -> bool:
        """Whether all ranks send fingerprints of the means that they hold. These cost a pass and a wait for a GPU."""
        return self._compares_always or self.edits.is_checked_step

    def _has_only_clipped(self) -> bool:
        return self._clipped_versions == self._read_versions()

    def _read_versions(self) -> list[int]:
        return [version_of(gradient) for parameter in self._parameters if (gradient := parameter.grad) is not None]

    def _fingerprint(self) -> int:
        return digest(read_fingerprints(take_fingerprints([parameter.grad for parameter in self._parameters])))

    def _act(self, tally: Tally, is_waiting: bool) -> None:
        match decide(tally):
            case Action.DROP:
                self._drop_mean()
            case Action.UNSCALE:
                self._prepare_unscaling()
            case Action.AVERAGE:
                self._average(tally, is_waiting)
            case Action.COMPARE:
                self._compares_always = True
            case Action.AVERAGE_EDITS:
                self._compares_always = True
                self._average_edits(tally, is_waiting)
            case Action.KEEP:
                self._tentative = None
        if self._tentative is None:
            # Only a tentative mean may give the gradients back that the backward pass has left.
            self.edits.forget()

    def _give_up_mean(self) -> bool:
        """Let the state forget the mean, and return whether the rank has its own gradients again."""
        if self._tentative is None:
            self.reducer.drop_errors()
        is_restored = self.take_back()
        self._holds_mean = False
        return is_restored

    def _drop_mean(self) -> None:
        if self._holds_mean and not self._give_up_mean() and not self._has_new_gradient:
            for index, parameter in enumerate(self._parameters):
                parameter.grad = self._set_aside[index] if self._set_aside else None
        self._set_aside = None

    def _prepare_unscaling(self) -> None:
        self.take_back()
        if not (self._scales_differ or self._scales_differed):
            # From now on, the gradients are unscaled before they are averaged.
            self.reducer.drop_errors()
        self._scales_differ = True

    def _average(self, tally: Tally, is_waiting: bool) -> None:
        self.take_back()
        self._edited = self.find_forbidden_edit() if tally.anyone.has_edited else None
        self._set_aside_if(is_waiting)
        self.reducer.complete(tally.anyone.is_outdated)
        if tally.anyone.reads:
            self._tentative = TentativeMean(self.reducer)
        self.reducer.commit(tally.kinds, tally.checksum, self._ranks, self._factor)
        if self._tentative:
            self._tentative.watch()
        self._holds_mean = True
        self._has_new_gradient = False

    def _average_edits(self, tally: Tally, is_waiting: bool) -> None:
        self._tentative = None
        if tally.anyone.has_waited:
            self._follow_edits()
        elif not tally.anyone.has_asked and self.edits.find_unequal_mean() is not None:
            self._has_edited_apart = True
        self._set_aside_if(is_waiting)
        self.reducer.average_again(tally.kinds)
        self._holds_mean = True
        self._has_new_gradient = False

    def _set_aside_if(self, is_waiting: bool) -> None:
        if is_waiting and self._set_aside is None:
            self._set_aside = copy_gradients(self._parameters)

    def _follow_edits(self) -> None:
        """Let the next mean be that of the ranks which have seen the last one, and have for example clipped it."""
        has_seen = self._set_aside is None
        (count,) = self._ranks.allreduce_sum([has_seen], "average its gradients (optimizer.step)")
        for parameter in self._parameters:
            if parameter.grad is not None and count:
                parameter.grad = parameter.grad * (self._ranks.size / count) if has_seen else None

    def close(self) -> None:
        """End a round that is open, and free the communicators, on all ranks together."""
        self.take_back()
        self.reducer.rounds.close()
        retire(self._ranks.comm)
