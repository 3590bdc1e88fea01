"""The progress of a run as a graph sees it, and the checks that a graph which should change can do so."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.graphs.adaptive import needs_feedback
from hvd_gossip.graphs.families.ada import AdaFeedback, AdaSchedule
from hvd_gossip.graphs.fitted_ada import ADA, SCRIPT_SPEC, Length, is_unfitted
from hvd_gossip.graphs.registry import build
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["GraphProgress"]

Adaptive = AdaSchedule | AdaFeedback
ADA_FEEDBACK = "ada_feedback"
SET_EPOCH = "call optimizer.set_epoch(epoch) on all ranks"


class GraphProgress:
    """Knows who tells an optimizer or a simulator the epoch, and the length of the run that `ada` has been fitted to.

    Args:
        graph: what the user has asked for.
        warns: whether this rank gives the warnings, which are the same on all ranks.
        how: the words that tell a script how to set the epoch.

    Attributes:
        has_own_epochs: whether the script has set the epoch.
        has_framework: whether a framework sets the epoch, unless the script does.
        is_bare_ada: whether the user has asked for `ada` without options.
        length: the length that `ada` without options has been fitted to, in this job or in a loaded state.
        is_watching: whether steps are checked. The trainer turns this off, since it checks its own runs.
    """

    def __init__(
        self,
        graph: str | Topology | Schedule,
        warns: bool,
        how: str = SET_EPOCH,
    ) -> None:
        self._warns = warns
        self._how = how
        self.has_own_epochs = False
        self.has_framework = False
        self.is_watching = True
        self.follow(graph)

    def follow(self, graph: str | Topology | Schedule) -> None:
        """Watch another graph."""
        self._graph = graph
        self.is_bare_ada = isinstance(graph, str) and graph == ADA
        self._checked_epoch: int | None = None
        self._may_warn = isinstance(graph, Adaptive) or family_of(graph) in (ADA, ADA_FEEDBACK)
        self.length: Length | None = None

    def note_fitted(self, length: Length) -> None:
        """Note that the graph stands for `ada` without options, in a run of this length."""
        self.is_bare_ada = True
        self.length = length

    def state_dict(self) -> dict[str, Any]:
        """Return what an optimizer's state has to hold."""
        return {"ada_length": self.length._asdict()} if self.length else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Take the length from a state that has one."""
        if self.is_bare_ada and "ada_length" in state:
            self.length = Length(**state["ada_length"])

    def check_step(self, used: Schedule, epoch: int, is_idle: bool = False) -> None:
        """Check before a step that the schedule has what it needs, and warn once if it can never change.

        Args:
            used: the schedule that the algorithm mixes with.
            epoch: the epoch of the step.
            is_idle: whether this rank has no data, and only follows the others.

        Raises:
            ValueError: the schedule lacks its length, the epoch or measurements.
        """
        if epoch == self._checked_epoch or not self.is_watching:
            return
        self._check_length()
        self._check_measurements(used, epoch)
        has_epoch = self.has_own_epochs or self.has_framework or epoch > 0
        if getattr(used, "by", None) == "epoch" and not (has_epoch or is_idle):
            raise ValueError(
                f"graph {used.name!r} changes with the epoch, but has not been given one. "
                f"{self._how.capitalize()} before the first step of each epoch."
            )
        self._checked_epoch = epoch
        if self._may_warn and (schedule := find_adaptive(self._graph, used)).is_constant:
            self._warn_of_constant(schedule, "never changes")
        self._may_warn = False

    def _check_length(self) -> None:
        spec = self._graph.name if isinstance(self._graph, AdaSchedule) else self._graph
        if not isinstance(spec, str) or not is_unfitted(spec):
            return
        if self.has_framework and self.is_bare_ada:
            raise ValueError(
                f"graph {ADA!r} cannot be fitted to a run of unknown length. Set max_steps, or use "
                'graph="ada:k0=dense,by=round,over=STEPS" with the number of steps until it is a ring.'
            )
        raise ValueError(
            f'graph {spec!r} needs the length of the run. Use graph="{SCRIPT_SPEC}" with your number of epochs, and '
            f"{self._how} before each epoch."
        )

    def _check_measurements(self, used: Schedule, epoch: int) -> None:
        graph = self._graph
        # A script cannot pass measurements to a schedule that it has only named.
        is_named = family_of(graph) == ADA_FEEDBACK or (isinstance(graph, str) and needs_feedback(used))
        if is_named or (isinstance(graph, AdaFeedback) and epoch > 0 and len(graph.decisions) == 1):
            raise ValueError(
                f"graph {getattr(graph, 'name', graph)!r} needs measurements, but gets none. Pass the schedule "
                "itself as the graph, such as graphs.ada_feedback(n, …), and call schedule.decide(epoch, measured) on "
                "all ranks before each epoch after the first."
            )

    def check_run(self, used: Schedule, rounds: int | None, epochs: int | None) -> None:
        """Warn if the graph does not change in a run of this many rounds and epochs. None stands for unknown."""
        if not self._may_warn or self.is_bare_ada:
            return
        schedule = find_adaptive(self._graph, used)
        length = epochs if schedule.by == "epoch" else rounds
        if length is None or (isinstance(schedule, AdaFeedback) and length > 1):
            return
        if schedule(0, 0).degree == schedule(length - 1, length - 1).degree:
            self._may_warn = False
            self._warn_of_constant(schedule, "never changes in this run")

    def _warn_of_constant(self, schedule: Adaptive, problem: str) -> None:
        if not self._warns:
            return
        if schedule.n < 4:
            warn_user(f"graph {schedule.name!r} {problem}, because Ada needs at least 4 replicas.")
            return
        if self.has_framework:
            advice = 'In a new run, use graph="ada", which is fitted to the run.'
        else:
            advice = f'Use graph="{SCRIPT_SPEC}" with your number of epochs.'
        degree = schedule(0, 0).degree
        warn_user(f"graph {schedule.name!r} {problem}, so each replica keeps {degree} neighbors. {advice}")


def family_of(graph: object) -> str | None:
    """Return the name in a spec string, or None if the graph is given in another way."""
    return graph.partition(":")[0].strip() if isinstance(graph, str) else None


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
