"""What ranks do together before a step: the order of their means, and the part of ranks that have joined."""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Protocol

from hvd_gossip.comm.collectives.joined_steps import announce_step, register_steps
from hvd_gossip.comm.runtime import progress_thread, stall
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.utils.timer import Blocked
from hvd_gossip.utils.torch_internals import backward_id, call_after_backward

__all__ = ["EarlyStarts", "Meetings"]

ADVICE = (
    " backward() ends with the mean gradient, so it waits for all ranks. If a pass runs only on some ranks, or reaches "
    "different optimizers, run it inside `with optimizer.no_sync():` for each optimizer. Call hvd.join() on a rank "
    "that has run out of data."
)

_numbers = itertools.count()
_due: dict[int, list[Meetings]] = {}
"""By the id of a backward pass that is ending."""


class Runner(Protocol):
    """What these classes use of `OptimizerRunner`."""

    step_count: int

    @property
    def has_started_step(self) -> bool: ...
    @property
    def skipped_steps(self) -> int: ...
    def end_last_pass(self) -> None: ...
    def attend_meeting(self) -> None: ...
    def attend_start(self) -> None: ...
    def step_without_gradients(self) -> None: ...


class EarlyStarts:
    """Lets a rank that has joined start a step when the others do in their forward pass, without taking it yet.

    Inside that step it would wait for the others, while they wait for it to clip or step for another optimizer.

    Args:
        runner: Starts the steps. It is not kept alive.
    """

    awaits_first_step = False
    skipped_steps = 0

    def __init__(self, runner: Runner) -> None:
        self._runner = weakref.ref(runner)
        self._number: int | None = None

    @property
    def step_count(self) -> int:
        """The number of steps that have been started or taken."""
        runner = self._runner()
        return runner.step_count + runner.has_started_step if runner else 0

    def register_for_join(self, ranks: World) -> None:
        """Let this rank start the others' steps after it has joined."""
        self._number = register_steps(self, ranks)

    def announce(self, step_count: int) -> None:
        """Tell ranks that have joined of the start of a step."""
        announce_step(self._number, step_count)

    def step_without_gradients(self) -> None:
        """Start a step for the sake of other ranks, or take it if this rank is further behind or cannot start it."""
        runner = self._runner()
        assert runner is not None
        count = self.step_count
        runner.attend_start()
        if self.step_count == count:
            runner.step_without_gradients()


class Meetings:
    """Counts the meetings of one optimizer before its steps.

    A script may take a mean and then skip the step, or use another optimizer first. So a rank that has joined is asked
    for each of these meetings as if it were a step of a further optimizer.

    Args:
        runner: Takes part in the meetings. It is not kept alive.

    Attributes:
        step_count: The number of meetings so far, which is the same on all ranks.
    """

    awaits_first_step = False

    def __init__(self, runner: Runner) -> None:
        self._runner = weakref.ref(runner)
        self._order = next(_numbers)
        self._is_of_main_thread = progress_thread.is_main_thread()
        self._number: int | None = None
        self.step_count = 0

    @property
    def skipped_steps(self) -> int:
        """The runner's skipped steps. As long as it has any, it attends the meetings that precede them."""
        runner = self._runner()
        return runner.skipped_steps if runner else 0

    @skipped_steps.setter
    def skipped_steps(self, count: int) -> None:
        pass

    def register_for_join(self, ranks: World) -> None:
        """Let this rank attend the others' meetings after it has joined."""
        self._number = register_steps(self, ranks)

    def agree_on_count(self, ranks: World) -> None:
        """Continue beyond all meetings that a rank has announced. A death or another method may have left one out."""
        self.step_count = max(ranks.allgather(self.step_count)) + 1

    def announce(self) -> None:
        """Tell ranks that have joined of the next meeting."""
        announce_step(self._number, self.step_count + 1)

    def count(self) -> None:
        """Count a meeting that has taken place."""
        self.announce()
        self.step_count += 1

    def step_without_gradients(self) -> None:
        """Attend a meeting for the sake of other ranks."""
        count = self.step_count
        if runner := self._runner():
            runner.attend_meeting()
        self.step_count = max(self.step_count, count + 1)

    @contextmanager
    def waiting_in_pass(self) -> Iterator[None]:
        """Return the context in which a backward pass waits for other ranks."""
        with stall.advising(ADVICE), progress_thread.standing_in(self._is_of_main_thread), Blocked():
            yield

    @contextmanager
    def waiting_in_hook(self) -> Iterator[None]:
        """Return the same for a hook, whose wait ranks that have joined do not expect yet."""
        self.announce()
        with self.waiting_in_pass():
            yield

    def meet_after_backward(self) -> None:
        """Take the mean once the callbacks that have been queued so far have run, such as those of DDP and FSDP."""
        key = backward_id()
        _due.setdefault(key, []).append(self)
        call_after_backward(partial(self._meet_in_order, key))

    @staticmethod
    def _meet_in_order(key: int) -> None:
        # Ranks create their optimizers in one order, but their passes may reach them in different ones.
        for meetings in sorted(_due.pop(key, ()), key=lambda due: due._order):
            if runner := meetings._runner():
                with meetings.waiting_in_pass():
                    runner.end_last_pass()
