"""The progress of a run as a graph sees it, and warnings if a graph that should change stays as it is."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.graphs.families.ada import AdaFeedback, AdaSchedule
from hvd_gossip.graphs.fitted_ada import ADA, Length, dense_start
from hvd_gossip.graphs.registry import build
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["GraphProgress"]

Adaptive = AdaSchedule | AdaFeedback
FAMILIES = (ADA, "ada_feedback")
SET_EPOCH = "call optimizer.set_epoch(epoch) on all ranks"


class GraphProgress:
    """Knows who tells an optimizer or a simulator the epoch, and the length of the run that `ada` has been fitted to.

    Args:
        graph: what the user has asked for.
        is_first: whether this rank gives the warnings that are the same on all ranks.
        how: the words that tell a script how to set the epoch.

    Attributes:
        has_own_epochs: whether the script has set the epoch.
        has_framework: whether a framework sets the epoch, unless the script does.
        length: the length that `ada` without options has been fitted to, in this job or in a loaded state.
        is_watching: whether a warning may still become due.
    """

    def __init__(
        self,
        graph: str | Topology | Schedule,
        is_first: bool,
        how: str = SET_EPOCH,
    ) -> None:
        self._is_first = is_first
        self._how = how
        self.has_own_epochs = False
        self.has_framework = False
        self.follow(graph)

    def follow(self, graph: str | Topology | Schedule) -> None:
        """Watch another graph."""
        self._graph = graph
        self._schedule: Adaptive | None = None
        self.length: Length | None = None
        self.is_watching = isinstance(graph, Adaptive) or is_adaptive_spec(graph)

    def note_fitted(self, length: Length) -> None:
        """Note that the graph stands for `ada` without options, in a run of this length."""
        self._graph = ADA
        self.length = length

    @property
    def is_bare_ada(self) -> bool:
        """Whether the user has asked for `ada` without options."""
        return isinstance(self._graph, str) and self._graph == ADA

    def state_dict(self) -> dict[str, Any]:
        """Return what an optimizer's state has to hold."""
        return {"ada_length": self.length._asdict()} if self.length else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Take the length from a state that has one."""
        if self.is_bare_ada and "ada_length" in state:
            self.length = Length(**state["ada_length"])

    def check_step(self, used: Schedule, epoch: int) -> None:
        """Warn once, before a step, if the graph cannot change or lacks a call that it needs.

        Args:
            used: the schedule that the algorithm mixes with.
            epoch: the epoch of the step.
        """
        schedule = self._adaptive_schedule(used)
        has_epochs = self.has_own_epochs or self.has_framework or epoch > 0
        self.is_watching = False
        if schedule.is_constant:
            self._warn_of_constant(schedule, "never changes")
        elif schedule.by == "epoch" and not has_epochs:
            self._warn_of_missing_epoch(schedule)
        elif isinstance(schedule, AdaFeedback) and len(schedule.decisions) == 1:
            # The first decision is due after epoch 0.
            self.is_watching = epoch == 0
            if epoch > 0 and self._is_first:
                warn_user(
                    f"graph {schedule.name!r} keeps {schedule.neighbors(epoch)} neighbors, because only hvd-gossip "
                    "train and simulate measure for it. Pass schedule = graphs.ada_feedback(n, …) as the graph, and "
                    "call schedule.decide(epoch, measured) on all ranks before each epoch after the first."
                )

    def check_run(self, used: Schedule, rounds: int | None, epochs: int | None) -> None:
        """Warn if the graph does not change in a run of this many rounds and epochs. None stands for unknown."""
        if not self.is_watching or self.length:
            return
        schedule = self._adaptive_schedule(used)
        length = epochs if schedule.by == "epoch" else rounds
        if length is None or (isinstance(schedule, AdaFeedback) and length > 1):
            return
        if schedule(0, 0).degree == schedule(length - 1, length - 1).degree:
            self.is_watching = False
            self._warn_of_constant(schedule, "never changes in this run")

    def warn_of_unknown_length(self, n: int) -> None:
        """Warn that `ada` without options cannot be fitted to a run on n replicas."""
        self.is_watching = False
        if self._is_first:
            warn_user(
                f"graph {ADA!r} cannot be fitted to a run of unknown length. Set max_steps, or use "
                f'graph="ada:k0={dense_start(n)},by=round,over=S", where S is the number of steps until it is a ring.'
            )

    def _adaptive_schedule(self, used: Schedule) -> Adaptive:
        if self._schedule is None:
            self._schedule = find_adaptive(self._graph, used)
        return self._schedule

    def _warn_of_constant(self, schedule: Adaptive, problem: str) -> None:
        if not self._is_first:
            return
        if schedule.n < 4:
            warn_user(f"graph {schedule.name!r} {problem}, because Ada needs at least 4 replicas.")
            return
        if self.has_framework:
            advice = 'In a new run, use graph="ada", which is fitted to the run.'
        else:
            advice = f"Use {suggested_graph(schedule.n)}, and {self._how} before each epoch."
        degree = schedule(0, 0).degree
        warn_user(f"graph {schedule.name!r} {problem}, so each replica keeps {degree} neighbors. {advice}")

    def _warn_of_missing_epoch(self, schedule: Adaptive) -> None:
        """Warn on this rank, since a script may call `set_epoch` on some ranks only."""
        text = f"graph {schedule.name!r} changes with the epoch, but has not been given one. "
        text += f"{self._how.capitalize()} before the first step of each epoch."
        if self.is_bare_ada:
            text += f" Without options it takes 100 epochs, so use {suggested_graph(schedule.n)}."
        warn_user(text)


def suggested_graph(n: int) -> str:
    """Return the argument with which a script gets the graphs of `hvd-gossip train --graph ada`."""
    return f'graph="ada:k0={dense_start(n)},over=E", where E is the number of epochs'


def is_adaptive_spec(graph: object) -> bool:
    """Return whether a graph is given as a spec string of one of Ada's schedules."""
    return isinstance(graph, str) and graph.partition(":")[0].strip() in FAMILIES


def find_adaptive(graph: str | Topology | Schedule, used: Schedule) -> Adaptive:
    """Return Ada's own schedule, which other weights may have wrapped in the schedule that is used."""
    for candidate in (used, graph):
        if isinstance(candidate, Adaptive):
            return candidate
    name, options = spec_string.parse(str(graph))
    options.pop("weights", None)
    schedule = build(spec_string.label(name, **options), used.n)
    assert isinstance(schedule, Adaptive)
    return schedule
