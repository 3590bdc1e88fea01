"""Lets all ranks step with the same gradient, or tells all of them why they cannot.

Ranks *meet* at the end of the last declared backward pass, when a script needs the mean of gradients that are still
local, and in the step. They vote on what they hold, and average if any of them has gradients of its own. A rank in the
step keeps meeting the others until all have arrived there, so it needs no backward pass itself.

What a script does to the mean is its own business, provided that all ranks do the same. The vote compares the writes
that PyTorch has counted. Values take a pass and a wait for a GPU, so they are compared only if there is a doubt.
"""

from __future__ import annotations

import time
import zlib
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, digest
from hvd_gossip.comm.runtime.communicators import retire
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.headers import Header
from hvd_gossip.compression.fingerprints import read_fingerprints, take_fingerprints
from hvd_gossip.mean_gradients.exchange import RankNetwork
from hvd_gossip.mean_gradients.reducer import Reducer
from hvd_gossip.mean_gradients.rounds import Rounds
from hvd_gossip.mean_gradients.stamps import ASSIGNED, Changes, Stamps, copy_gradients
from hvd_gossip.mean_gradients.votes import Call, Flags, Mistake, Occasion, Step, Tally, find_mistake
from hvd_gossip.utils.profiling import profile_range
from hvd_gossip.utils.timer import Blocked

__all__ = ["Agreement"]

STEP = Call("optimizer.step", Occasion.STEP)
MIN_TOLERANCE = 1e-3
"""Ranks with other hardware or thread counts may compute norms of the same mean that differ by this fraction."""
ROUNDINGS = 2
"""Equal edits may also differ by this multiple of the machine epsilon."""


class Agreement:
    """The meetings of one optimizer. All ranks create it together.

    Args:
        world: the ranks.
        parameters: whose gradients are averaged, by their positions in the optimizer.
        wholes: these parameters as the script knows them, which is not as shards.
        network: carries the gradients.
        factor: of the mean, which is n for a sum and otherwise 1.

    Attributes:
        ranks: the communicator of the votes.
        reducer: takes the means.
        count_meeting: is called after each meeting in which some rank had not reached the step.
        mistake: the first one since the caller has last reset this attribute. It is the same on all ranks.
    """

    def __init__(
        self,
        world: World,
        parameters: Mapping[int, Tensor],
        wholes: Sequence[Tensor],
        network: RankNetwork,
        factor: int,
    ) -> None:
        self._parameters = list(parameters.values())
        self._wholes = wholes
        self._factor = factor
        self._network = network
        self.ranks = CollectiveChecks(world.duplicate(), world.name and world.unique_name("steps"))
        self.reducer = Reducer(world, parameters, network, partial(Rounds, world, network))
        self.count_meeting: Callable[[], None] = lambda: None
        self.mistake: Mistake | None = None
        self._compares_always = False
        self._assigns_own = True
        self._forget_mean()

    def _forget_mean(self) -> None:
        # A rank has at most one of these: the mean that its script has seen, and one that it keeps for other ranks.
        self._mean: Stamps | None = None
        self._unseen: list[Tensor | None] | None = None
        # What has become of the mean since the last meeting.
        self._has_touched = False
        self._has_discarded = False
        self._has_overwritten = False
        self._has_run_pass = False
        self._adds_to_mean = False

    # What the script does between two meetings

    def _look(self) -> Changes:
        """Return the script's changes of the mean, and notice `model.zero_grad()`, which tells no optimizer."""
        changes = self._mean.compare() if self._mean else Changes()
        if changes.are_gone:
            self.discard()
            self._has_overwritten = ASSIGNED in changes.writes
            return Changes()
        return changes

    @property
    def has_mean(self) -> bool:
        """Whether the gradients are still the mean that the script was given, perhaps edited."""
        return ASSIGNED not in self._look().writes and self._mean is not None

    def has_mean_of(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether some parameters still have that mean. A script may clip each of thousands on its own."""
        return self._mean is not None and self._mean.cover(parameters)

    @property
    def keeps_mean(self) -> bool:
        """Whether any tensor of that mean is left."""
        self._look()
        return self._mean is not None

    @property
    def adds_to_mean(self) -> bool:
        """Whether a backward pass has added to the unchanged mean."""
        return self._adds_to_mean

    def ignoring_writes(self) -> AbstractContextManager[None]:
        """Return a context whose changes of the mean do not count as the script's."""
        return self._mean.ignoring_writes() if self._mean else nullcontext()

    def discard(self) -> None:
        """Note that the script resets the gradients."""
        self.reducer.forget_gradients()
        if self._mean or self._adds_to_mean:
            self._has_touched = True
            self._has_discarded = True
        self._mean = None
        self._unseen = None
        self._has_overwritten = False
        self._has_run_pass = False
        self._adds_to_mean = False

    def begin_pass(self) -> bool:
        """Note the first gradient of a pass. Return whether it follows a mean that the script has edited or reset."""
        had_mean = self._mean is not None
        self._leave_mean(own_writes=1)
        self._has_run_pass = True
        if not self._adds_to_mean:
            self.reducer.undo_errors()
        return had_mean and self._has_touched

    def _leave_mean(self, own_writes: int) -> None:
        """Note that this rank adds to the mean, and has already made so many writes for that."""
        writes = self._look().writes
        if self._mean:
            self._has_touched = sum(map(abs, writes)) > own_writes
            self._adds_to_mean = not self._has_touched
        self._mean = None
        self._unseen = None

    @property
    def holds_sum(self) -> bool:
        """Whether `take_back` has to be called before anything is added to the gradients."""
        return self._factor != 1 and (self._mean is not None or self._unseen is not None)

    @torch.no_grad()
    def take_back(self) -> None:
        """Turn a sum over the ranks into this rank's equal share of the next one."""
        if not self.holds_sum:
            return
        gradients = self._unseen or [whole.grad for whole in self._wholes]
        self._leave_mean(own_writes=0)
        for gradient in gradients:
            if gradient is not None:
                gradient.div_(self._factor)

    # Ranks without data

    def hide_mean(self) -> bool:
        """Keep the mean only for the sake of other ranks from now on. Return whether the gradients are that mean."""
        self._look()
        if self._mean:
            self._unseen = [whole.grad for whole in self._wholes]
            self._mean = None
        return self._unseen is not None and all(w.grad is g for w, g in zip(self._wholes, self._unseen, strict=True))

    def show_hidden_mean(self) -> None:
        """Put that mean in place of the gradients, which the caller has set aside."""
        self._unseen = self._unseen or [None] * len(self._wholes)
        for whole, gradient in zip(self._wholes, self._unseen, strict=True):
            whole.grad = gradient

    def return_to_script(self) -> None:
        """Note that this rank's script goes on, so that a mean that it has not seen counts as its own gradient."""
        if self._unseen is not None:
            self.take_back()
            self._unseen = None

    # Meetings

    def synchronize(self, call: Call, may_be_assigned: bool = False) -> None:
        """Replace the gradients by their mean. `may_be_assigned` says that they may have changed without a trace."""
        self._meet(call, Step(), may_be_assigned)

    def step(self, step: Step) -> Tally:
        """Give all ranks the same unscaled gradients, and return the last tally."""
        tally = self._meet(STEP, step)
        while tally.anyone.is_before_step and not find_mistake(tally.anyone):
            tally = self._meet(STEP, step)
        step.unscale()
        anyone = tally.anyone
        if anyone.overflow or tally.scales_differ:
            self.reducer.drop_errors()
        elif self._is_in_doubt(tally) and not self.mistake:
            # A rank without a scaler has been given scaled gradients, and cannot unscale them.
            has_a_say = self._unseen is None and (step.has_scaler or not anyone.has_scaler)
            with self._exchanging():
                self._reconcile(tally, has_a_say)
        if any(tally.kinds):
            self.reducer.keep_errors()
        else:
            self.reducer.undo_errors()
        self._forget_mean()
        return tally

    def _is_in_doubt(self, tally: Tally) -> bool:
        """Return whether the ranks may have different gradients after the last meeting of a step."""
        anyone = tally.anyone
        if anyone.has_scaler and anyone.lacks_scaler:
            return True
        if anyone.has_own:
            return False
        is_due = anyone.holds_mean and (anyone.compares or self._compares_always)
        return is_due or tally.writes_differ or anyone.has_assigned or anyone.is_waiting

    @contextmanager
    def _exchanging(self) -> Iterator[None]:
        with profile_range("exchange"), self._network.traffic.timed(), Blocked():
            yield

    def _meet(self, call: Call, step: Step, may_be_assigned: bool = False) -> Tally:
        with self._exchanging():
            vote = self._vote(call, step, may_be_assigned)
            self._network.traffic.count_allreduce(torch.from_numpy(vote.message), self.ranks.size)
            self.reducer.rounds.rest()
            self._wait(vote, call)
            tally = Tally(Flags(**vote.flags()), **vote.differences(), kinds=vote.bits(), checksum=vote.checksum())
            self._act(tally, call)
        return tally

    def _wait(self, vote: Header, call: Call) -> None:
        begin = time.perf_counter()
        self.ranks.wait(vote.is_done, f"average its gradients ({call.name})")
        self._network.traffic.waited += time.perf_counter() - begin

    def _vote(self, call: Call, step: Step, may_be_assigned: bool) -> Header:
        writes = self._look().writes
        kinds = self.reducer.kinds()
        if not any(kinds) and not self._mean and self._unseen is None:
            self.discard()
        holds_mean = self._mean is not None
        is_new = any(kinds) and not holds_mean and self._unseen is None
        has_replaced = is_new and self._has_discarded and not self._has_run_pass
        has_own = self.reducer.rounds.has_own_part or (is_new and not has_replaced)
        if not (has_own or holds_mean) and self.reducer.rounds.may_launch:
            self.reducer.open()
        is_outdated = has_own and not self.reducer.start()
        is_step = call.occasion is Occasion.STEP
        flags = Flags(
            is_before_step=not is_step,
            ends_pass=call.occasion is Occasion.PASS,
            has_own=has_own,
            is_outdated=is_outdated,
            holds_mean=holds_mean,
            adds_to_mean=self._adds_to_mean,
            has_touched=self._has_touched or any(writes),
            has_discarded=self._has_discarded,
            has_assigned=has_replaced or ASSIGNED in writes or (holds_mean and may_be_assigned),
            has_overwritten=has_replaced and self._has_overwritten,
            is_waiting=self._unseen is not None,
            compares=step.compares,
            has_scaler=step.has_scaler,
            lacks_scaler=is_step and not step.has_scaler,
            overflow=step.overflow,
            has_short_group=step.has_short_group,
            has_replaced_mean=step.has_replaced_mean,
        )
        numbers = {
            "writes_differ": zlib.crc32(array("q", writes)) if holds_mean else None,
            "scales_differ": None if step.scale is None else digest(step.scale),
            "replicas_differ": step.replica,
            "options_differ": step.options,
            "clipping_differs": step.clipping.is_mean if step.clipping else None,
        }
        return Header(self.ranks, flags._asdict(), numbers, kinds)

    def _act(self, tally: Tally, call: Call) -> None:
        anyone = tally.anyone
        self.mistake = find_mistake(anyone) or self.mistake
        if anyone.is_before_step:
            self.count_meeting()
        is_waiting = anyone.is_before_step and self._is_waiting(call)
        if self._unseen is not None and (anyone.has_discarded or (anyone.has_touched and anyone.has_own)):
            self._drop_gradients()
        if anyone.has_own:
            self._average(tally)
        elif not anyone.is_before_step:
            return
        elif anyone.has_assigned:
            self._reconcile(tally, has_a_say=not is_waiting)
        elif self._mean:
            # The edits so far have yet to be compared.
            return
        self._forget_mean()
        if is_waiting:
            self._unseen = [whole.grad for whole in self._wholes]
        elif anyone.is_before_step:
            self._mean = Stamps(self._wholes)

    def _is_waiting(self, call: Call) -> bool:
        """Return whether this rank adds nothing to a mean that its script will not see before the update."""
        if call.occasion is not Occasion.STEP:
            return call.occasion is Occasion.IDLE
        if self._mean or self._unseen is not None:
            return self._unseen is not None
        return not any(p.grad is not None and p.grad.detach().to_dense().any() for p in self._parameters)

    def _drop_gradients(self) -> None:
        self._unseen = [None] * len(self._wholes)
        self.show_hidden_mean()
        self.reducer.undo_errors()

    def _average(self, tally: Tally) -> None:
        self.take_back()
        if self._has_discarded and not self._has_run_pass:
            self.reducer.undo_errors()
        self.reducer.complete(tally.anyone.is_outdated)
        self.reducer.commit(tally.kinds, tally.checksum, self.ranks, self._factor, may_undo=tally.anyone.is_before_step)

    # Gradients that may differ

    def _reconcile(self, tally: Tally, has_a_say: bool) -> None:
        """Compare the gradients, and make them equal. Ranks without a say take those of the others."""
        fingerprint = digest(read_fingerprints(take_fingerprints([parameter.grad for parameter in self._parameters])))
        numbers = {"all": fingerprint, "with a say": fingerprint if has_a_say else None}
        # Like the comparison of the replicas, this is not counted as traffic: a resumed job does it in other steps.
        vote = Header(self.ranks, {}, numbers, [has_a_say and kind for kind in self.reducer.kinds()])
        self._wait(vote, STEP)
        count = self._count(has_a_say) if vote.differs("all") else self.ranks.size
        # Gradients that have taken the place of a sum may contain it, and must not be summed again.
        may_contain_sum = self._factor != 1 and tally.anyone.has_overwritten
        are_replaced = tally.anyone.has_assigned and not (tally.anyone.holds_mean or may_contain_sum)
        # Gradients that are made from the mean are equal. One rank alone cannot tell, and goes by the last time.
        if are_replaced and count > 1:
            self._assigns_own = vote.differs("with a say")
        if are_replaced and self._assigns_own:
            if not has_a_say:
                self._drop_gradients()
            self._average(tally._replace(kinds=vote.bits()))
        elif vote.differs("with a say"):
            self._average_edits(vote.bits(), has_a_say, count)
        elif vote.differs("all"):
            self._average_again(vote.bits(), has_a_say, count)

    def _count(self, is_counted: bool) -> int:
        (count,) = self.ranks.allreduce_sum([is_counted], "average its gradients (optimizer.step)")
        return int(count)

    def _average_again(self, kinds: Sequence[bool], has_a_say: bool, count: int) -> None:
        if 0 < count < self.ranks.size:
            for parameter in self._parameters:
                if parameter.grad is not None:
                    parameter.grad = parameter.grad * (self.ranks.size / count) if has_a_say else None
        self.reducer.average_again(kinds if count else self.reducer.kinds())

    def _average_edits(self, kinds: Sequence[bool], has_a_say: bool, count: int) -> None:
        """Average means that differ. That is a mistake unless they differ only by rounding, or by assigned tensors."""
        self._compares_always = True
        writes = self._mean.compare().writes if self._mean else [0] * len(self._parameters)
        before = copy_gradients(self._parameters)
        self._average_again(kinds, has_a_say, count)
        # Assigned gradients would have to be added up for a sum.
        checked = [index for index, change in enumerate(writes) if change != ASSIGNED or self._factor != 1]
        differs = has_a_say and not all(self._is_close(before[i], self._parameters[i].grad) for i in checked)
        if self._count(differs):
            self.mistake = self.mistake or Mistake.UNEVEN_EDIT

    def _is_close(self, own: Tensor | None, mean: Tensor | None) -> bool:
        if mean is None:
            return True
        mean = mean.detach().to_dense()
        sent = torch.bfloat16 if self._network.packed_depth is not None else self._network.dtype
        epsilon = max(torch.finfo(dtype).eps for dtype in (mean.dtype, sent) if dtype)
        wide = torch.promote_types(mean.dtype, torch.float32)
        difference = mean.to(wide) if own is None else mean.to(wide) - own.to_dense()
        # A NaN spoils the mean of all ranks alike.
        return not difference.norm() > max(MIN_TOLERANCE, ROUNDINGS * epsilon) * mean.to(wide).norm()

    def close(self) -> None:
        """End a round that is open, and free the communicators, on all ranks together."""
        self.take_back()
        self.reducer.rounds.close()
        retire(self.ranks.comm)
