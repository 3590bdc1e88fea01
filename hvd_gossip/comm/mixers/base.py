"""What an optimizer asks of the mixer of a rank, beyond what its algorithm does."""

from __future__ import annotations

from hvd_gossip.comm.runtime.world import World
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.schedules import fingerprint
from hvd_gossip.mixing.base import Average, Mixer
from hvd_gossip.mixing.flat_buffers import FlatParameters

__all__ = ["RankMixer", "check_schedule"]


class RankMixer(Mixer):
    """A mixer with one row of W; by default it does not need to know the parameters, and always blocks.

    Attributes:
        schedule: round -> graph, where there are graphs.
    """

    schedule: Schedule

    def set_schedule(self, schedule: Schedule) -> None:
        """Follow another schedule from the next `set_round` on, on all ranks alike."""
        self.schedule = schedule

    def bind(self, parameters: FlatParameters) -> None:
        """Move parameters to where they are mixed at the least cost."""

    def unbind(self) -> None:
        """Let go of the parameters and of their copies; a rank may call it alone."""

    def why_blocking(self, average: Average) -> str | None:
        """Return why `start` cannot run this average in the background, or None if it can."""
        return "this kind of mixer has no background averages"

    def can_overlap(self, average: Average) -> bool:
        return self.why_blocking(average) is None


def check_schedule(world: World, schedule: Schedule, groups: int | None = None) -> None:
    """Check that a schedule fits the number of replicas and is the same everywhere.

    Args:
        world: the ranks.
        schedule: round -> graph.
        groups: the number of groups of ranks that the graph connects, or None where it connects single ranks.

    Raises:
        ValueError: on every rank.
    """
    size, replicas = (world.size, "ranks") if groups is None else (groups, "groups of ranks")
    world.raise_collectively(
        None
        if schedule.n == size
        else f"graph {schedule.name!r} is made for {schedule.n} replicas, but this job has {size} {replicas}"
    )
    world.check_same("the graph", schedule.name)
    world.check_same(f"graph {schedule.name!r}: the fingerprint of edges and weights", fingerprint(schedule))
