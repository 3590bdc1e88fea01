"""Steps that a rank without data takes, so that the optimizers of others can go on averaging with it.

A rank that takes part in a step may wait for a neighbor that has not been asked for this step yet. So ranks that have
joined answer requests whatever else they wait for, and do not stop before all of them have taken the same number of
steps.

With several optimizers, a rank that has joined takes their steps in the order in which the script has taken them. In
any other order it could wait for a neighbor in one optimizer while that neighbor waits for it in another.

A rank whose script has skipped `step` is behind the others. That does no harm until all ranks meet, for example to save
a checkpoint. It then takes the steps that it is asked for in the same way, but no more than it has skipped.

If the coordinator has a thread, that thread takes part in the operations of the others. Otherwise a rank that has
joined cannot wait inside an operation, where it would be of no use to a step. It waits outside, and enters a round of
the coordinator only when another rank is in one, or when all ranks have joined. A job that continues when ranks die
never has that thread.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Protocol

from hvd_gossip.comm.collectives.coordinator import Coordinator, InterruptibleChecks
from hvd_gossip.comm.collectives.step_requests import StepRequests
from hvd_gossip.comm.runtime import stall, world
from hvd_gossip.comm.runtime.stall import SKIPPING, StallContext
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import horovod
from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "Steps",
    "announce_step",
    "forget_undone_steps",
    "prepare_requests",
    "register_steps",
    "serve_until_all_join",
    "taking_skipped_steps",
    "tentative_step",
]

TO_JOIN = StallContext(lambda rank: "the other ranks to take a step or to join")
TO_MEET = StallContext(lambda rank: "the other ranks to arrive, after it has skipped optimizer.step")


class Steps(Protocol):
    """What counts the steps of an optimizer, and can take one without gradients."""

    skipped_steps: int

    @property
    def step_count(self) -> int: ...

    @property
    def awaits_first_step(self) -> bool: ...

    def step_without_gradients(self) -> None: ...


_optimizers: list[weakref.ref[Steps]] = []
_world: World | None = None
"""The ranks that have built them."""
_requests: StepRequests | None = None


def prepare_requests(ranks: World, coordinator: Coordinator) -> None:
    """Let ranks tell each other of their steps; all ranks call this."""
    global _requests
    _requests = StepRequests(coordinator.ranks, tells_calls=not coordinator.has_thread)
    if not coordinator.has_thread:
        coordinator.before_round = _requests.announce_call
    stall.monitor.duties.append(_requests.look)
    ranks.register_cleanup(end_requests)


def end_requests() -> None:
    """Take part in nobody's steps any longer."""
    global _requests
    if _requests is not None:
        stall.monitor.duties.remove(_requests.look)
    _requests = None


def serve_until_all_join(coordinator: Coordinator) -> int:
    """Take part in the operations and steps of the others until all ranks have called this; return the last one."""
    requests = _requests
    assert requests is not None
    coordinator.before_join()
    requests.forget_untaken(step_counts())
    steps = horovod.take_mean_count() + requests.step_count
    wait_for_horovod = horovod.join()
    requests.announce_join()
    if coordinator.has_thread:
        last = coordinator.join(partial(take_requested_steps, requests), steps)
        # Notices of the last steps may still be on their way.
        follow_others(requests, TO_JOIN.wait)
    else:
        ranks = coordinator.ranks
        wait = ranks.wait_outside if isinstance(ranks, InterruptibleChecks) else wait_and_recover
        last = coordinator.join(partial(follow_others, requests, wait), steps)
    requests.end_phase()
    wait_for_horovod()
    return last


def follow_others(requests: StepRequests, wait: Callable[[Callable[[], bool]], object]) -> None:
    """Take the steps of the other ranks until all have joined, or until this rank is needed in a round."""
    while True:
        wait(requests.has_work)
        if requests.is_done():
            return
        take_requested_steps(requests)


def wait_and_recover(done: Callable[[], bool]) -> None:
    """Wait for the other ranks, and recover with them if one dies meanwhile."""
    recovery = world.current().recovery
    assert recovery is not None
    while recovery.exchange(partial(TO_JOIN.wait, done)) is None or recovery.has_failed:
        recovery.repair()


def take_requested_steps(requests: StepRequests) -> None:
    """Take the steps that other ranks have announced: this rank averages, and has no gradient."""
    for number, step_count in requests.requested_steps():
        steps = _optimizers[number]()
        # Until the first step, a rank that has loaded a state alone has a higher count than the others.
        while steps is not None and (steps.step_count < step_count or steps.awaits_first_step):
            steps.step_without_gradients()


@contextmanager
def taking_skipped_steps() -> Iterator[None]:
    """Take the skipped steps that others need, before all ranks wait for each other inside. All ranks call this.

    Nothing is sent unless a rank has skipped a step.
    """
    requests = _requests
    if requests is None or world.current().recovery:
        yield
        return
    counts = step_counts()
    requests.forget_untaken(counts)
    if has_skipped_steps():
        requests.announce_join()
        TO_MEET.wait(partial(take_skipped_steps, requests))
    requests.is_final = True
    try:
        yield
    except BaseException:
        # Some ranks may have been in another operation, and all must stay in the same phase.
        requests.leave_meeting()
        raise
    requests.end_phase(forgets_steps=False)
    if any(count > counts[number] for number, count in step_counts().items()):
        warn_user(
            f"rank {world.current().rank} has skipped optimizer.step() while other ranks have not, and has now taken "
            "those steps without gradients. A learning rate scheduler that was skipped too is still behind." + SKIPPING,
            RuntimeWarning,
        )


def find_optimizers() -> list[Steps | None]:
    """Return the optimizers of the current world by their numbers, with None for those that are gone."""
    return [steps() for steps in _optimizers] if _world is world.current() else []


def step_counts() -> dict[int, int]:
    return {number: steps.step_count for number, steps in enumerate(find_optimizers()) if steps}


def has_skipped_steps() -> bool:
    return any(steps.skipped_steps for steps in find_optimizers() if steps)


def take_skipped_steps(requests: StepRequests) -> bool:
    """Take the skipped steps that other ranks have announced, and return whether no more have to follow."""
    for number, step_count in requests.requested_steps():
        steps = _optimizers[number]()
        while steps is not None and steps.step_count < step_count and (skipped := steps.skipped_steps):
            steps.step_without_gradients()
            steps.skipped_steps = skipped - 1
    return requests.is_done() or not has_skipped_steps()


def register_steps(steps: Steps, ranks: World) -> int | None:
    """Return a number for an optimizer, or None if it belongs to some ranks only.

    The number is the same on all ranks, for they build such optimizers in the same order.
    """
    global _world
    if ranks is not world.current():
        return None
    if ranks is not _world:
        _world, _optimizers[:] = ranks, []
    _optimizers.append(weakref.ref(steps))
    return len(_optimizers) - 1


def announce_step(number: int | None, step_count: int) -> None:
    """Tell ranks that have joined that this one takes a step of an optimizer, whose count it will be."""
    if _requests and number is not None:
        _requests.announce_step(number, step_count)


def tentative_step(number: int | None, step_count: int) -> AbstractContextManager[None]:
    """Return the context of an exchange that belongs to the next step, which the script may never take."""
    return _requests.tentative_step(number, step_count) if _requests and number is not None else nullcontext()


def forget_undone_steps(number: int | None, step_count: int) -> None:
    """Ask no rank for the steps that loading an earlier state has undone."""
    if _requests and number is not None:
        _requests.forget_after(number, step_count)
