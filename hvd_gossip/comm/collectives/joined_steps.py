"""Steps that a rank without data takes, so that the optimizers of others can go on averaging with it.

A rank that takes part in a step may wait for a neighbor that has not been asked for this step yet. So ranks that have
joined answer requests whatever else they wait for, and do not stop before all of them have taken the same number of
steps.

With several optimizers, a rank that has joined takes their steps in the order in which the script has taken them. In
any other order it could wait for a neighbor in one optimizer while that neighbor waits for it in another.

A rank whose script has skipped `step` is behind the others. That does no harm until all ranks meet, for example to save
a checkpoint. It then takes the steps that it is asked for in the same way, but no more than it has skipped.

A job that continues when ranks die follows the protocol in `surviving_join` instead.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from hvd_gossip.comm.collectives import surviving_join
from hvd_gossip.comm.collectives.coordinator import Coordinator
from hvd_gossip.comm.collectives.step_requests import StepRequests, steps_in_order
from hvd_gossip.comm.runtime import stall, world
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.stall import SKIPPING, StallContext
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import horovod
from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "Steps",
    "announce_step",
    "prepare_requests",
    "register_steps",
    "serve_until_all_join",
    "take_missing_steps",
    "taking_skipped_steps",
]

TO_MEET = StallContext(lambda rank: "the other ranks to arrive, after it has skipped optimizer.step")


class Steps(Protocol):
    """What counts the steps of an optimizer, and can take one without gradients."""

    step_count: int
    skipped_steps: int

    def step_without_gradients(self) -> None: ...


_optimizers: list[weakref.ref[Steps]] = []
_world: World | None = None
"""The ranks that have built them."""
_requests: StepRequests | None = None


def prepare_requests(ranks: World) -> None:
    """Let ranks tell each other of their steps; all ranks call this."""
    global _requests
    _requests = StepRequests(CollectiveChecks(ranks.duplicate()))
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
    protocol = surviving_join.current()
    if protocol is not None:
        return protocol.join(coordinator)
    messages = _requests
    steps = horovod.take_mean_count()
    wait = horovod.join()
    if messages is None:
        return coordinator.join()
    steps += messages.step_count
    messages.announce_join()
    last = coordinator.join(take_requested_steps, steps)
    take_missing_steps()
    messages.end_phase()
    wait()
    return last


@contextmanager
def taking_skipped_steps() -> Iterator[None]:
    """Take the skipped steps that others need, before all ranks wait for each other inside. All ranks call this.

    Nothing is sent unless a rank has skipped a step.
    """
    requests = _requests
    if requests is None:
        yield
        return
    counts = step_counts()
    requests.forget_untaken(counts)
    if has_skipped_steps():
        requests.announce_join()
        TO_MEET.wait(lambda: requests.serve_until_final(take_skipped_steps) or not has_skipped_steps())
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


def take_skipped_steps() -> None:
    assert _requests is not None
    for number, step_count in _requests.requested_steps():
        steps = _optimizers[number]()
        while steps is not None and steps.step_count < step_count and (skipped := steps.skipped_steps):
            steps.step_without_gradients()
            steps.skipped_steps = skipped - 1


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


def announce_step(number: int, step_count: int) -> None:
    """Tell ranks that have joined that this one takes a step of an optimizer, whose count it will be."""
    if _requests:
        _requests.announce_step(number, step_count)


def take_requested_steps() -> None:
    """Take the steps that other ranks have announced: this rank averages, and has no gradient."""
    if _requests:
        for number, step_count in _requests.requested_steps():
            take_steps(number, step_count)


def take_missing_steps() -> None:
    """Take as many steps as any rank has begun; all ranks call this, none of them within a step."""
    if _requests is None:
        return
    found = find_optimizers()
    # The garbage collector may have found an optimizer on some ranks only.
    facts = [number for steps in found for number in (steps is None, steps.step_count if steps else 0)]
    largest = _requests.largest([*facts, *_requests.order_marks()], take_requested_steps)
    facts, marks = largest[: len(facts)], largest[len(facts) :]
    counts = {number: count for number, count in enumerate(facts[1::2]) if not facts[2 * number]}
    for number, step_count in [*steps_in_order(marks), *counts.items()]:
        if number in counts:
            # A step may have been announced and never taken.
            take_steps(number, min(step_count, counts[number]))


def take_steps(number: int, step_count: int) -> None:
    """Take steps of an optimizer without gradients until it has taken so many."""
    steps = _optimizers[number]()
    while steps is not None and steps.step_count < step_count:
        steps.step_without_gradients()
