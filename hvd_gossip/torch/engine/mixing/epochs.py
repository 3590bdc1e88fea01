"""The epoch whose graph a step uses, which has to be the same on all ranks that average with each other."""

from __future__ import annotations

from functools import partial

from hvd_gossip.comm.collectives.epoch_votes import EpochVotes
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.transport.headers import Guard
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.schedules import may_follow_epoch
from hvd_gossip.torch.engine.base import Owner

__all__ = ["StepEpochs"]


class StepEpochs:
    """Chooses the epoch of each step, and checks that the schedule has what it needs for it.

    Args:
        runner: knows the epoch that this rank has set.
    """

    def __init__(self, runner: Owner) -> None:
        self._runner = runner
        self._resources = runner.resources
        self._votes: EpochVotes | None = None
        self._voted_for = 0
        self._chosen: int | None = None

    def choose(self, schedule: Schedule, round: int, guard: Guard, has_started_early: bool) -> int:
        """Return the epoch of the step that begins. A step may call this several times.

        Raises:
            ValueError: on every rank, if the schedule lacks something, or its graph differs between ranks.
        """
        runner = self._runner
        # Asynchronous ranks average in pairs, which need not agree on a graph.
        if self._resources.world.size == 1 or runner.algorithm.asynchronous or not may_follow_epoch(schedule):
            runner.graph_progress.check_step(schedule, runner.epoch)
            return runner.epoch
        if self._chosen is None:
            self._voted_for = runner.epoch
            self._chosen = guard(partial(self._vote, schedule, round))
        # Without a result a rank has died, and nothing is averaged. An early average refuses another epoch.
        if self._chosen is None or (has_started_early and runner.epoch != self._voted_for):
            return runner.epoch
        return self._chosen

    def _vote(self, schedule: Schedule, round: int) -> int:
        if self._votes is None:
            with self._resources.collect():
                self._votes = EpochVotes(self._resources.world)
        before = self._votes.epoch
        epoch = self._votes.vote(self._runner.epoch, self._runner.is_idle)
        if epoch != before:
            try:
                self._check(self._votes, schedule, round, epoch)
            except ValueError:
                self.restart()
                raise
        return epoch

    def _check(self, votes: EpochVotes, schedule: Schedule, round: int, epoch: int) -> None:
        """Compare the first graph of an epoch, since a schedule may depend on what each rank has measured."""

        def first_graph() -> int:
            self._runner.graph_progress.check_step(schedule, epoch, self._runner.is_idle)
            return schedule(round, epoch).short_fingerprint

        if not votes.ranks.is_same(votes.ranks.run_collectively(first_graph), "compare the graph of an epoch"):
            raise collective_error(
                f"graph {schedule.name!r} differs between ranks in epoch {epoch}. All ranks must base its graphs on "
                "the same values, such as a result of hvd.allreduce."
            )

    def end_step(self) -> None:
        """Let the next step have its own vote."""
        self._chosen = None

    def restart(self) -> None:
        """Begin anew on all ranks together, with another schedule or after a step that was begun and not taken."""
        self._chosen = None
        if self._votes:
            self._votes.restart()

    def disconnect(self) -> None:
        """Drop the communicator of the votes, because a rank has died."""
        self._chosen = None
        self._votes = None
