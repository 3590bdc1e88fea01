"""The owner of an optimizer's background averages, which also detects what the script writes into the parameters.

The two belong together, because a write has to reach every copy of the parameters: those that an algorithm keeps in its
state, and those that are being averaged. Each background average is a `Work`, and is one of four kinds:

- A *deferred* average ends a step and runs in place. It is awaited when the parameters are next used.
- An *early* average starts from a copy, in the forward pass or at the end of a step. The `mix` of the next step takes
  its result. If the parameters are replaced first, it is discarded.
- A *late* average belongs to the state of the algorithm, which waits for it some steps later.
- A *partial* average of `fit_to_link` is added to the parameters in the first step after it completes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, State
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.mixers.streaming import PartialAverage, StreamingMixer
from hvd_gossip.comm.runtime.world import Resources
from hvd_gossip.comm.transport.votes import Votes
from hvd_gossip.compat.attributes import keep_old_start
from hvd_gossip.mixing.base import Average, Buffers, DelegatingMixer, assign
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.work import Work
from hvd_gossip.mixing.writes import WriteDetector
from hvd_gossip.torch.engine.overlap import STEPS_BEFORE_WARNING, ParameterGuard, outside_transforms, warn_of_blocking

__all__ = ["PendingWork", "finish_averages"]

_deferring: set[PendingWork] = set()
"""The owners of deferred averages. The last average of an optimizer may outlive it."""


def finish_averages() -> None:
    """Wait for the deferred averages of all optimizers."""
    for owner in list(_deferring):
        owner.finish_deferred()


class PendingWork(DelegatingMixer):
    """The mixer that an algorithm sees when its averages may run in the background.

    Args:
        mixer: does the averaging.
        algorithm: what is run.
        resources: those of the optimizer.

    Attributes:
        guard: protects the parameters during a deferred average; without one, no average is deferred.
        writes: finds the writes that concern the algorithm's state.
        has_replaced: whether a write has replaced parameters since the last `vote`.
        saved: what `state_dict` returned, until `begin_state` uses it.
    """

    _mixer: RankMixer

    def __init__(self, mixer: RankMixer, algorithm: Algorithm, resources: Resources) -> None:
        self._algorithm = algorithm
        self._resources = resources
        self._lock = threading.RLock()
        self._has_warned = False
        self._blocking_mixes = 0
        self.guard: ParameterGuard | None = None
        self._deferred: Work | None = None
        self._on_arrival: Callable[[set[int] | None], None] | None = None
        self.use(mixer)
        self.reset_writes()

    def use(self, mixer: RankMixer) -> None:
        """Switch to another mixer. The averages of the previous one are dropped without waiting: a rank has died."""
        super().__init__(mixer)
        self._end_deferred()
        self._early: list[tuple[Average, Work]] = []
        self._late: list[tuple[Average, Work]] = []
        self._partial: PartialAverage | None = None
        self._work_writes = WriteDetector()
        self._bound: FlatParameters | None = None
        self._round = (0, 0)
        self._may_defer = True
        self._votes: Votes | None = None

    def bind(self, parameters: FlatParameters) -> None:
        """End all averages, and let the mixer move the parameters to where they are cheapest to average."""
        self.cancel()
        self._bound = parameters
        self._slots = parameters.slots_of(parameters.parameters)
        self._mixer.bind(parameters)

    def release(self) -> None:
        """Let go of the parameters of an optimizer that is gone, unless an average still uses them."""
        if not (self._deferred or self._early):
            self._mixer.unbind()

    @property
    def count(self) -> int:
        """The number of averages that are pending."""
        works = [self._deferred, self._partial, *(work for _, work in self._early + self._late)]
        return sum(work is not None and work.is_pending for work in works)

    def _is_bound(self, buffers: Buffers | None) -> bool:
        return self._bound is not None and buffers is self._bound.buffers

    def set_round(self, round: int, epoch: int) -> None:
        """Make W(t) the mixing matrix of this round; a late average with neighbors ends with its round.

        Raises:
            ValueError: an early average of another round or epoch is in progress.
        """
        is_same = self._round == (round, epoch)
        if any(work.is_pending and not average.is_global for average, work in self._late):
            if is_same:
                return
            self.wait_all()
        if not self._early:
            self._round = (round, epoch)
            self._mixer.set_round(round, epoch)
        elif not is_same:
            raise ValueError(
                f"The exchange of round {self._round[0]} in epoch {self._round[1]} is in progress, but the step is for "
                f"round {round} in epoch {epoch}. Call set_epoch and load_state_dict before the forward pass."
            )

    def can_overlap(self, average: Average) -> bool:
        """Return whether the mixer can run an average in the background, and warn once if it cannot."""
        reason = self._mixer.why_blocking(average)
        if reason:
            self._warn_once(reason)
        return reason is None

    def _warn_once(self, reason: str) -> None:
        if not self._has_warned and self._resources.world.rank == 0:
            self._has_warned = True
            warn_of_blocking(reason)

    @keep_old_start
    def start(self, average: Average, out: Buffers | None = None) -> Work:
        """Start a deferred or partial average if it overwrites the parameters, and otherwise a late one."""
        if isinstance(self._mixer, StreamingMixer):
            self._partial = self._mixer.start(average, out)
            self._work_writes = WriteDetector()
            self._work_writes.watch(self._partial.source)
            return self._partial
        if self._is_bound(out):
            return self._defer(average, out)
        if not self.can_overlap(average):
            return super().start(average, out)
        work = self._mixer.start(average, out)
        self._late = [entry for entry in self._late if entry[1].is_pending]
        self._late.append((average, work))
        return work

    def wait_all(self) -> None:
        """Wait for the late averages."""
        while self._late:
            _, work = self._late.pop(0)
            work.wait()

    def cancel(self) -> None:
        """Discard the early averages and complete all others, because the parameters are about to change."""
        self.finish_deferred()
        early = self._early
        self._early = []
        # All of them are awaited even if one fails, since the thread may still be writing.
        with ExitStack() as stack:
            for _, work in reversed(early):
                stack.callback(work.discard)
        self.wait_all()
        self._finish_partial()

    # Deferred averages

    def _defer(self, average: Average, out: Buffers | None) -> Work:
        self._blocking_mixes = 0
        guard = self.guard
        if not (guard and self._may_defer and guard.can_protect() and self.can_overlap(average)):
            return super().start(average, out)
        work = self._mixer.start(average, out)
        if work.is_pending:
            self._deferred = work
            guard.protect(self.finish_deferred)
            _deferring.add(self)
            work.then(lambda _: self._end_deferred())
        return work

    def when_averaged(self, callback: Callable[[set[int] | None], None]) -> None:
        """Call a function before the script sees averaged parameters, with their ids, or None for all that are left."""
        if self._deferred is None:
            callback(None)
        else:
            self._on_arrival = callback
            self._deferred.then(lambda _: callback(None))

    def wait_for(self, parameters: Iterable[Tensor]) -> None:
        """Wait for the deferred average as far as these parameters need it."""
        work = self._deferred
        if work is None or self.guard is None:
            return
        protected = self.guard.protected(parameters)
        with outside_transforms():
            if not all(work.wait_until(*self.guard.end_of(parameter)) for parameter in protected):
                self.finish_deferred()
                return
            self.guard.release(protected)
            if self._on_arrival and protected:
                self._on_arrival(set(map(id, protected)))

    def finish_deferred(self) -> None:
        """Wait for the deferred average, if there is one. Any thread that uses a parameter may call this."""
        with self._lock:
            if self._deferred is not None:
                try:
                    with outside_transforms():
                        self._deferred.wait()
                finally:
                    self._end_deferred()

    def _end_deferred(self) -> None:
        if self._deferred and self.guard:
            self.guard.release_all()
        self._deferred = None
        self._on_arrival = None
        _deferring.discard(self)

    # Early averages

    @property
    def has_started_early(self) -> bool:
        """Whether the averages of the next step have been started."""
        return bool(self._early)

    def start_early(self, averages: Sequence[Average]) -> None:
        """Start averages that the next step will ask for by `mix` or `allreduce_mean`."""
        self._blocking_mixes = 0
        for average in filter(self.can_overlap, averages):
            if self._is_bound(average.buffers):
                work = self._mixer.start(average)
                self._work_writes = WriteDetector(slots=self._slots)
                self._work_writes.watch(work.source)
            else:
                # The script cannot write to the algorithm's own vectors, so they need no copy.
                work = self._mixer.start(average, [torch.empty_like(buffer) for buffer in average.buffers])
            self._early.append((average, work))

    def mix(self, buffers: Buffers) -> None:
        if self._take_early(buffers, is_global=False):
            return
        self._mixer.mix(buffers)
        if self.guard and self._is_bound(buffers):
            self._blocking_mixes += 1
            if self._blocking_mixes == STEPS_BEFORE_WARNING:
                self._warn_once(f"algorithm {self._algorithm.name!r} ends its step with mixer.mix. Use mix_last")

    def allreduce_mean(self, buffers: Buffers) -> None:
        if not self._take_early(buffers, is_global=True):
            self._mixer.allreduce_mean(buffers)

    def _take_early(self, x: Buffers, is_global: bool) -> bool:
        """Replace x by the result of its early average; return False if none was started."""
        matches = [average.buffers is x and average.is_global == is_global for average, _ in self._early]
        if not any(matches):
            return False
        _, work = self._early.pop(matches.index(True))
        with self.traffic.timed():
            # Searching before the wait lets a slow link hide the search too.
            write = self._work_writes.find(x) if self._is_bound(x) else None
        result = work.wait()
        with self.traffic.timed():
            # What the script wrote in the meantime counts as written after the average.
            if write:
                write.apply(result)
            assign(x, result)
        return True

    # Partial averages

    def apply_if_due(self, x: Buffers) -> bool:
        """Apply the partial average if it is complete or its period ends; return whether the period ends."""
        assert isinstance(self._mixer, StreamingMixer)
        with self._mixer.between_steps(x) as ends_period:
            if self._partial and (ends_period or self._partial.is_completed()):
                self._finish_partial()
            else:
                self._protect_writes_from_partial()
        return ends_period

    def _protect_writes_from_partial(self) -> None:
        if self._partial and (write := self._work_writes.find(self._partial.read())):
            self._partial.follow(write)
        # The local update that follows is not a write.
        self._work_writes.is_watching = False

    def _finish_partial(self) -> None:
        if work := self._partial:
            self._protect_writes_from_partial()
            self._partial = None
            work.wait()

    # Writes that concern the algorithm's state

    def before_step(self, x: Buffers, state: State) -> None:
        """Let the state follow what the script has written into x since the last step."""
        if write := self.writes.find(x):
            self.wait_all()
            self._algorithm.follow(write, state)
            self.has_replaced |= write.replaces
            self.writes.remember(x)
        # `after_step` has to copy x for such an algorithm, so x must be final by then.
        self._may_defer = not self._algorithm.keeps_parameters(state)

    def keep_result(self, values: Buffers) -> Buffers:
        """Remember now what the step will leave in x, and return that copy."""
        self.writes.remember(values)
        self._knows_result = True
        return self.writes.memory

    def after_step(self, x: Buffers, state: State) -> None:
        """Remember x, as far as a write would concern the state or a partial average."""
        self.writes.is_watching = self._knows_result
        self._knows_result = False
        if not self.writes.is_watching and self._algorithm.keeps_parameters(state):
            self.writes.remember(x)
        if self._partial and not self._work_writes.is_watching:
            with self.traffic.timed():
                self._work_writes.remember(self._partial.read())

    def reset_writes(self) -> None:
        """Forget the parameters, along with the algorithm's state."""
        self.writes = WriteDetector()
        self.has_replaced = False
        self.saved: Mapping[str, Any] | None = None
        self._knows_result = False

    def begin_state(self, flat: FlatParameters, state: State) -> None:
        """Begin with a state that was made from the gathered parameters, or restored."""
        x = flat.buffers
        self.writes.slots = flat.slots_of(flat.parameters)
        if self.saved is None:
            if self._algorithm.keeps_parameters(state):
                self.writes.remember(x)
            return
        self.writes.load_state_dict(self.saved, x)
        flat.fill_gaps(self.writes.memory or x)
        self.has_replaced |= self.saved["has_replaced"]
        # The mean of all replicas may have been saved in place of the replica that this state belongs to.
        if self.saved.get("is_of_mean") and (write := self.writes.find(x)):
            # A late average belongs to no replica in particular.
            if not self._algorithm.capabilities.averages_later:
                self._algorithm.follow(write._replace(replaces=False), state)
            self.writes.remember(x)
        self.saved = None

    def vote(self) -> bool:
        """Return whether all ranks have replaced parameters since the last call."""
        if self._votes is None:
            with self._resources.collect():
                self._votes = Votes(self._resources.world)
        has_replaced = self.has_replaced
        self.has_replaced = False
        return self._votes.is_unanimous(has_replaced)

    def state_dict(self) -> Mapping[str, Any] | None:
        """Return what is needed to find the same writes after a restart, or None if none were ever looked for."""
        if not self.writes.memory:
            return self.saved
        return {**self.writes.state_dict(), "has_replaced": self.has_replaced}
