"""Schedules that choose their graphs from measurements: their interface, and the check of a user's own."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any, Protocol, TypeGuard

from hvd_gossip.graphs.schedules import PROBED_ROUNDS, FunctionSchedule, Schedule
from hvd_gossip.graphs.topologies.base import Topology, stable_repr
from hvd_gossip.metrics.dispersion import MEASURES

__all__ = ["QUANTITIES", "AdaptiveSchedule", "check_adaptive", "in_epoch", "measured_in", "needs_feedback"]

QUANTITIES = ("consensus_distance", "train_loss", "lr", *MEASURES)
"""What can be measured. A dispersion is that of the norms, as the mean over all tensors."""
MEMBERS = ("measure", "decide", "state_dict", "load_state_dict")
TRIAL_VALUES = (1.0, 1e-2, 1e-4, 1e-6, 1e-3, 1e-1, 1e3)
"""The measurements with which a schedule is tried. They fall and rise, so that it changes its graph."""


class AdaptiveSchedule(Schedule, Protocol):
    """A `Schedule` that chooses the graphs of each epoch from a measurement. Its `period` is None.

    Attributes:
        measure: What `decide` gets: "consensus_distance", "train_loss", "lr", or a dispersion of the norms, such as
            "gini". With a tuple of these names, it gets a dictionary.
    """

    measure: str | tuple[str, ...]

    def decide(self, epoch: int, measured: Any) -> object:
        """Choose the graphs of the epoch that begins now. All ranks call this with the same values.

        Returns:
            None, or a reason, which is recorded as text.
        """

    def state_dict(self) -> Any:
        """Return all that `decide` has changed, as numbers, strings, lists, tuples and dictionaries."""

    def load_state_dict(self, state: Any) -> None:
        """Restore what `state_dict` has returned."""


def needs_feedback(schedule: Schedule) -> TypeGuard[AdaptiveSchedule]:
    """Return whether a schedule asks for a measurement after each epoch, so that its graphs are not known before."""
    return hasattr(schedule, "decide")


def names_of(schedule: AdaptiveSchedule) -> tuple[str, ...]:
    return schedule.measure if isinstance(schedule.measure, tuple) else (schedule.measure,)


def measured_in(schedule: AdaptiveSchedule, values: Mapping[str, Any]) -> Any:
    """Return the argument of `decide`, given the measurements by name."""
    if isinstance(schedule.measure, tuple):
        return {name: values.get(name) for name in schedule.measure}
    return values.get(schedule.measure)


def in_epoch(schedule: Schedule, epoch: int, first_round: int = 0) -> Schedule:
    """Return the graphs of a schedule from some round of an epoch on. Calling the result checks their type and size."""
    return FunctionSchedule(schedule.name, schedule.n, lambda round, _: schedule(first_round + round, epoch))


def check_adaptive(schedule: AdaptiveSchedule) -> list[Topology]:
    """Let a copy of a schedule take some decisions, and return the graphs that it has chosen.

    Raises:
        ValueError: The schedule lacks a member, fails, or would choose other graphs after resuming.
    """
    start = f"graph {schedule.name!r}"
    if missing := [member for member in MEMBERS if not hasattr(schedule, member)]:
        raise ValueError(f"{start} has a method decide, so it also needs {' and '.join(missing)}.")
    if not all(name in QUANTITIES for name in names_of(schedule)):
        raise ValueError(f"{start}: measure must be among {', '.join(QUANTITIES)}, but got {schedule.measure!r}.")
    if schedule.period is not None:
        raise ValueError(f"{start} follows measurements, so its period must be None, but got {schedule.period!r}.")
    try:
        return try_out(schedule)
    except Exception as error:
        reason = str(error).removeprefix(f"{start}: ")
        raise ValueError(f"{start} has failed in a trial with made-up measurements: {reason}") from error


def try_out(schedule: AdaptiveSchedule) -> list[Topology]:
    """Take each decision twice: without a break, and in a new copy that has loaded the state."""
    steady = copy.deepcopy(schedule)
    graphs = graphs_of(steady, 0)
    for epoch, value in enumerate(TRIAL_VALUES, start=1):
        state = copy.deepcopy(steady.state_dict())
        check_plain(state)
        resumed = copy.deepcopy(schedule)
        resumed.load_state_dict(state)
        trials = []
        for own in (steady, resumed):
            before = graphs_of(own, epoch - 1)
            own.decide(epoch, measured_in(schedule, dict.fromkeys(QUANTITIES, value)))
            trials.append(before + graphs_of(own, epoch))
        if any(first.fingerprint() != second.fingerprint() for first, second in zip(*trials, strict=True)):
            raise ValueError("it chooses other graphs after load_state_dict. Let state_dict hold all that decide uses.")
        graphs += trials[0]
    return list(dict.fromkeys(graphs))


def graphs_of(schedule: Schedule, epoch: int) -> list[Topology]:
    return list(map(in_epoch(schedule, epoch), range(PROBED_ROUNDS)))


def check_plain(state: object) -> None:
    """Raise a ValueError if a checkpoint could not hold a state, since it is loaded without running any code."""
    if type(state) in (list, tuple, dict):
        for part in state.items() if isinstance(state, dict) else state:  # type: ignore[attr-defined]
            check_plain(part)
    elif type(state) not in (bool, int, float, str, type(None)):
        raise ValueError(f"state_dict may hold only plain numbers, strings and containers, not {stable_repr(state)}.")
