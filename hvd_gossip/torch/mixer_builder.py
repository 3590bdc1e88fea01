"""The mixer of a distributed optimizer."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.runner import prepare_schedule
from hvd_gossip.comm.asynchronous.mixer import PairwiseMixer
from hvd_gossip.comm.asynchronous.super_learners import SuperLearnerMixer
from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.mixers.hierarchical import HierarchicalMixer, check_group_size
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.mixers.overlap import OverlapMixer
from hvd_gossip.comm.mixers.surviving import SurvivingMixer
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.graphs import Schedule, Topology, schedule
from hvd_gossip.graphs.resized import remaining_groups, resized

__all__ = ["MixerBuilder"]


class MixerBuilder:
    """Builds the mixer of an algorithm: an allreduce, the neighbors of a graph, or groups of ranks on it.

    All ranks create it together, and use it again when some of them have died.

    Args:
        ranks: the world.
        method: the algorithm.
        graph: of ranks, or of groups of them.
        allreduce_backend: what carries an allreduce.
        compression: the dtype that exchanged values are rounded to, or None.
        group_size: the number of ranks of a group, "node", or None for no groups.
        overlap: whether averages can run in the background.

    Raises:
        ValueError: on every rank, when groups do not come out even.
    """

    def __init__(
        self,
        ranks: World,
        method: Algorithm,
        graph: str | Topology | Schedule,
        allreduce_backend: str,
        compression: torch.dtype | None,
        group_size: int | str | None,
        overlap: bool = False,
    ) -> None:
        self._ranks, self._method, self._graph = ranks, method, graph
        self._allreduce_backend, self._compression, self._overlap = allreduce_backend, compression, overlap
        self._members, self._group_size = ranks.attempt(lambda: self._find_members(group_size))

    def _find_members(self, group_size: int | str | None) -> tuple[list[int], int]:
        """Return the ranks that graph and groups are meant for, which may have died since, and the size of groups."""
        ranks, size = self._ranks, 1 if group_size is None else group_size
        if ranks.recovery and ranks.recovery.losses and isinstance(size, int) and size > 0:
            at_first = ranks.size + sum(len(loss.ranks) for loss in ranks.recovery.losses)
            if getattr(self._graph, "n", at_first // size if size > 1 else 0) * size == at_first:
                return list(range(at_first)), size
        members = ranks.recovery.numbers if ranks.recovery else list(range(ranks.size))
        return members, 1 if group_size is None else check_group_size(ranks, group_size)

    def build(self) -> RankMixer:
        """Build the mixer of the ranks that are left.

        Raises:
            ValueError: on every rank, when the graph does not fit the algorithm or the number of ranks.
        """
        if self._method.asynchronous:
            return self._build_pairwise()
        mixer, recovery = self._build_synchronous(), self._ranks.recovery
        return SurvivingMixer(mixer, recovery) if recovery else mixer

    def _build_synchronous(self) -> RankMixer:
        if self._method.centralized:
            return AllreduceMixer(self._ranks, self._allreduce_backend, self._compression)
        graph, groups = self._prepare(self._graph)
        if max(groups) > 1:
            return HierarchicalMixer(self._ranks, graph, groups, self._compression)
        if self._method.capabilities.streams:
            return StreamingMixer(self._ranks, graph)
        mixer = NeighborMixer(self._ranks, graph, self._compression)
        is_later = self._method.capabilities.averages_later and not self._ranks.recovery
        return OverlapMixer(mixer) if self._overlap or is_later else mixer

    def _build_pairwise(self) -> RankMixer:
        graph, groups = self._prepare(self._graph)
        options = self._method.pairing(graph)._asdict()
        if self._group_size == 1:
            return PairwiseMixer(self._ranks, graph, **options)
        return SuperLearnerMixer(self._ranks, graph, groups, **options)

    def set_graph(self, graph: str | Topology | Schedule, use: Callable[[Schedule], None]) -> None:
        """Hand the schedule of another graph to `use`, and build mixers of that graph from now on.

        Raises:
            ValueError: on every rank, as for `build`, or when the algorithm has no graph.
        """
        if self._method.centralized:
            raise ValueError(f"algorithm {self._method.name!r} averages over all ranks: leave set_graph out")
        self._ranks.attempt(lambda: use(self._prepare(graph)[0]))
        self._graph = graph

    def _prepare(self, graph: str | Topology | Schedule) -> tuple[Schedule, list[int]]:
        """Return the schedule that the algorithm mixes with, and the number of ranks in each group."""
        ranks, (left, groups) = self._ranks, self._remaining(graph)
        prepare = partial(prepare_schedule, self._method, left, len(groups))
        return ranks.run_collectively(lambda: ranks.warn_on_rank_0(prepare)), groups

    def _remaining(self, graph: str | Topology | Schedule) -> tuple[str | Topology | Schedule, list[int]]:
        """Return the graph of the groups that are left, and the number of ranks in each; 1 without groups."""
        count, ranks = len(self._members) // self._group_size, self._ranks
        if ranks.recovery is None or ranks.size == len(self._members):
            return graph, [self._group_size] * count
        left = remaining_groups([self._members.index(number) for number in ranks.recovery.numbers], self._group_size)
        resize = partial(resized, survivors=list(left), check=self._method.prepare)
        return ranks.warn_on_rank_0(lambda: resize(schedule(graph, count))), list(left.values())
