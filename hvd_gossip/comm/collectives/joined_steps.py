"""Steps that a rank without data takes, so that the optimizers of others can go on averaging with it.

A rank that takes part in a step may wait for a neighbor that has not been asked for this step yet. So ranks that have
joined answer requests whatever else they wait for, and do not stop before all of them have taken the same number of
steps.
"""

from __future__ import annotations

import weakref
from typing import Protocol

from hvd_gossip.comm.collectives.step_requests import StepRequests
from hvd_gossip.comm.runtime import stall, world
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.world import World

__all__ = [
    "Steps",
    "announce_step",
    "prepare_requests",
    "register_steps",
    "requests",
    "take_missing_steps",
    "take_requested_steps",
]


class Steps(Protocol):
    """What counts the steps of an optimizer, and can take one without gradients."""

    step_count: int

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


def requests() -> StepRequests | None:
    """Return the messages about steps of optimizers, or None where ranks cannot join."""
    return _requests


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
    found = [steps() for steps in _optimizers] if _world is world.current() else []
    # The garbage collector may have found an optimizer on some ranks only.
    facts = [number for steps in found for number in (steps is None, steps.step_count if steps else 0)]
    largest = _requests.largest(facts, take_requested_steps)
    for number, (is_gone, step_count) in enumerate(zip(largest[::2], largest[1::2], strict=True)):
        if not is_gone:
            take_steps(number, step_count)


def take_steps(number: int, step_count: int) -> None:
    """Take steps of an optimizer without gradients until it has taken so many."""
    steps = _optimizers[number]()
    while steps is not None and steps.step_count < step_count:
        steps.step_without_gradients()
