"""The owner of an optimizer's background averages. Each one is a `Work`, and is one of four kinds.

- A *deferred* average ends a step and runs in place. It is awaited when the parameters are next used.
- An *early* average starts from a copy, in the forward pass, and the next step takes its result. If
  the parameters are replaced first, it is discarded.
- A *late* average belongs to the state of the algorithm, which waits for it some steps later.
- A *partial* average of `fit_to_link` is added to the parameters in the first step after it completes.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import AfterAverage
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.mixers.streaming import StreamingMixer
from hvd_gossip.comm.runtime import progress_thread
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.mixing.base import Average, Buffers, DelegatingMixer
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.packed_means import Packed
from hvd_gossip.mixing.work import Work
from hvd_gossip.mixing.writes import EarlyAverage
from hvd_gossip.torch.engine.mixing.overlap import STEPS_BEFORE_WARNING, ParameterGuard, warn_of_blocking
from hvd_gossip.torch.engine.mixing.writes import WatchedPartialAverage
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.torch_internals import outside_transforms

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
        algorithm_name: for warnings.
        world: the ranks, of which only the first one warns.

    Attributes:
        guard: protects the parameters during a deferred average. Without one, no average is deferred.
        may_defer: False if the parameters have to be final at the end of this step.
        has_started_step: whether `start_early` has begun the next step, even if none of its averages could overlap.
    """

    _mixer: RankMixer

    def __init__(self, mixer: RankMixer, algorithm_name: str, world: World) -> None:
        self._algorithm_name = algorithm_name
        self._world = world
        self._lock = threading.RLock()
        self._has_warned = False
        self._blocking_mixes = 0
        self.guard: ParameterGuard | None = None
        self.may_defer = True
        self._deferred: Work | None = None
        # A deferred average ends on the streams of its step, whichever stream is the first to use a parameter.
        self._step_streams: dict[torch.device, Any] = {}
        self._on_arrival: AfterAverage | None = None
        self.use(mixer)

    def use(self, mixer: RankMixer) -> None:
        """Switch to another mixer. The averages of the previous one are dropped without waiting: a rank has died."""
        super().__init__(mixer)
        self._end_deferred()
        self._early: list[tuple[Average, EarlyAverage]] = []
        self.has_started_step = False
        self._late: list[tuple[Average, Work]] = []
        self._partial: WatchedPartialAverage | None = None
        self._bound: FlatParameters | None = None
        self._round = (0, 0)

    def bind(self, parameters: FlatParameters) -> None:
        """End all averages, and let the mixer move the parameters to where they are cheapest to average."""
        self.cancel()
        self._bound = parameters
        self._mixer.bind(parameters)

    def release(self) -> None:
        """Let go of the parameters of an optimizer that is gone, unless an average still uses them."""
        if not (self._deferred or self._early):
            self._mixer.unbind()

    @property
    def count(self) -> int:
        """The number of averages that are pending."""
        works = [self._deferred, self._partial.work if self._partial else None]
        works += [early.work for _, early in self._early]
        works += [work for _, work in self._late]
        return sum(work is not None and work.is_pending for work in works)

    def _is_bound(self, buffers: Buffers | None) -> bool:
        return self._bound is not None and buffers is self._bound.buffers

    def set_round(self, round: int, epoch: int) -> None:
        """Begin a round, unless one of its averages is already in progress. A late average ends with its round.

        Raises:
            ValueError: an early average of another round or epoch is in progress.
        """
        is_same = self._round == (round, epoch)
        if any(work.is_pending and not average.is_global for average, work in self._late):
            if is_same:
                return
            self.wait_all()
        if self._early and not is_same:
            raise ValueError(
                f"The exchange of round {self._round[0]} in epoch {self._round[1]} is in progress, but the step is "
                f"for round {round} in epoch {epoch}. Call set_epoch and load_state_dict before the forward pass."
            )
        self._round = (round, epoch)
        if not self._early:
            self._mixer.set_round(round, epoch)

    def can_overlap(self, average: Average) -> bool:
        """Return whether the mixer can run an average in the background, and warn once if it cannot."""
        reason = self._mixer.why_blocking(average)
        if reason:
            self._warn_once(reason)
        return reason is None

    def _warn_once(self, reason: str) -> None:
        if not self._has_warned and self._world.rank == 0:
            self._has_warned = True
            warn_of_blocking(reason)

    def start(self, average: Average, out: Buffers | None = None) -> Work:
        """Start a deferred or partial average if it overwrites the parameters, and otherwise a late one."""
        if isinstance(self._mixer, StreamingMixer):
            self._partial = WatchedPartialAverage(self._mixer.start(average, out))
            return self._partial.work
        if self._is_bound(out):
            return self._defer(average, out)
        if not self.can_overlap(average):
            return super().start(average, out)
        return self._add_late(average, self._mixer.start(average, out))

    def start_packed(self, packed: Packed, in_background: bool = False) -> Work:
        work = self._mixer.start_packed(packed, in_background)
        if in_background and not work.is_pending and not progress_thread.is_allowed():
            self._warn_once(progress_thread.NOT_ALLOWED)
        return self._add_late(Average(packed.vectors, is_global=True), work)

    def _add_late(self, average: Average, work: Work) -> Work:
        self._late.append((average, work))
        # A finished work would keep its vectors in memory.
        work.then(self._forget_finished)
        return work

    def _forget_finished(self, _: Buffers) -> None:
        self._late = [entry for entry in self._late if entry[1].is_pending]

    def wait_all(self) -> None:
        """Wait for the late averages."""
        while self._late:
            _, work = self._late.pop(0)
            work.wait()

    def cancel(self) -> None:
        """Discard the early averages and complete all others, because the parameters are about to change."""
        self.finish_deferred()
        works = [early.work for _, early in self._early]
        self._early = []
        self.has_started_step = False
        # All of them are awaited even if one fails, since the thread may still be writing.
        with ExitStack() as stack:
            for work in reversed(works):
                stack.callback(work.discard)
        self.wait_all()
        self._finish_partial()

    # Deferred averages

    def _defer(self, average: Average, out: Buffers | None) -> Work:
        self._blocking_mixes = 0
        guard = self.guard
        if not (guard and self.may_defer and guard.can_protect() and self.can_overlap(average)):
            return super().start(average, out)
        work = self._mixer.start(average, out)
        if work.is_pending:
            self._deferred = work
            self._step_streams = accelerator.current_streams(work.result)
            guard.protect(self.finish_deferred)
            _deferring.add(self)
            work.then(lambda _: self._end_deferred())
        return work

    @property
    def is_deferred(self) -> bool:
        """Whether the parameters are still being averaged."""
        return self._deferred is not None

    def when_averaged(self, callback: AfterAverage) -> None:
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
        slots = [self.guard.slots[id(parameter)] for parameter in protected]
        with outside_transforms(), accelerator.in_streams(self._step_streams):
            if not all(work.wait_until(slot.buffer, slot.end) for slot in slots):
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
                    with outside_transforms(), accelerator.in_streams(self._step_streams):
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
        self.has_started_step = True
        for average in filter(self.can_overlap, averages):
            if self._bound and self._is_bound(average.buffers):
                early = EarlyAverage(self._mixer.start(average), self._bound.layout.slots)
            else:
                # The script cannot write to the algorithm's own vectors, so they need no copy.
                out = [torch.empty_like(buffer) for buffer in average.buffers]
                early = EarlyAverage(self._mixer.start(average, out))
            self._early.append((average, early))

    def mix(self, buffers: Buffers) -> None:
        if self._take_early(buffers, is_global=False):
            return
        self._mixer.mix(buffers)
        if self.guard and self._is_bound(buffers):
            self._blocking_mixes += 1
            if self._blocking_mixes == STEPS_BEFORE_WARNING:
                self._warn_once(f"algorithm {self._algorithm_name!r} ends its step with mixer.mix. Use mix_last")

    def allreduce_mean(self, buffers: Buffers) -> None:
        if not self._take_early(buffers, is_global=True):
            self._mixer.allreduce_mean(buffers)

    def _take_early(self, x: Buffers, is_global: bool) -> bool:
        """Replace x by the result of its early average; return False if none was started."""
        matches = [average.buffers is x and average.is_global == is_global for average, _ in self._early]
        if not any(matches):
            return False
        _, early = self._early.pop(matches.index(True))
        early.apply(x, self.traffic)
        return True

    # Partial averages

    def apply_if_due(self, x: Buffers) -> bool:
        """Apply the partial average if it is complete or its period ends; return whether the period ends."""
        assert isinstance(self._mixer, StreamingMixer)
        with self._mixer.between_steps(x) as ends_period:
            if self._partial and (ends_period or self._partial.work.is_completed()):
                self._finish_partial()
            elif self._partial:
                self._partial.begin_step()
        return ends_period

    def end_step(self) -> None:
        """End a step. A partial average takes later changes for the script's."""
        self.has_started_step = False
        if self._partial:
            self._partial.end_step(self.traffic)

    def _finish_partial(self) -> None:
        if partial := self._partial:
            partial.begin_step()
            self._partial = None
            partial.work.wait()
