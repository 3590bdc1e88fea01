"""The mixer of a distributed optimizer, and its graph."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.automatic_graph import automatic_graph
from hvd_gossip.algorithms.compatibility import Options, runs_in_background, why_mpi_only
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.notices import check_drift
from hvd_gossip.algorithms.registry import shown_name
from hvd_gossip.algorithms.runner import prepare_schedule
from hvd_gossip.comm.asynchronous.mixer import PairwiseMixer
from hvd_gossip.comm.asynchronous.super_learners import SuperLearnerMixer
from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.mixers.streaming import StreamingMixer
from hvd_gossip.comm.mixers.surviving import SurvivingMixer
from hvd_gossip.comm.runtime.group_size import check_group_size
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.torch_group import BACKENDS
from hvd_gossip.graphs import Schedule, Topology, schedule
from hvd_gossip.graphs.registry import DENSE, is_auto
from hvd_gossip.graphs.resized import remaining_groups, resized

__all__ = ["MixerBuilder"]


class AutomaticGraph:
    """The graph of an optimizer that was given none: it follows the nodes, but a state that is loaded keeps its own.

    Args:
        ranks: the world.
        method: the algorithm.
        has_groups: whether the graph connects groups of ranks.
        may_switch: whether a loaded state can still replace the algorithm by D-PSGD.

    Attributes:
        name: the spec string.
    """

    def __init__(self, ranks: World, method: Algorithm, has_groups: bool, may_switch: bool) -> None:
        self._ranks = ranks
        self._size = ranks.size
        self.name = automatic_graph(DPSGD() if may_switch else method, ranks.nodes(), has_groups)
        # Exchanges that are fitted to the link count their own rounds, and keep nothing in a state.
        is_fixed = method.streams or method.asynchronous or method.centralized
        self._is_fixed = is_fixed and not may_switch
        self._needs_meeting = self.name != DENSE and not self._is_fixed

    def state_dict(self) -> dict[str, Any]:
        """Return what an optimizer's state has to hold."""
        return {} if self._is_fixed else {"graph": {"name": self.name, "size": self._size}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Take the graph of a state of as many ranks. After a state without one, the graph is a static one."""
        if not state or self._is_fixed:
            return
        saved = state.get("graph", {"name": DENSE, "size": self._size})
        if saved["size"] == self._size:
            self.name = saved["name"]

    def settle(self, step_count: int) -> None:
        """Before the first step, let the ranks compare what they have loaded."""
        # A graph that never changes lets ranks count their steps differently.
        if self._needs_meeting and len(set(self._ranks.allgather((self.name, step_count)))) > 1:
            self.name = DENSE
        self._needs_meeting = False


def choice_of(ranks: World, method: Algorithm, transport: str, allreduce_backend: str) -> TransportChoice:
    """Return what chooses the carrier of an algorithm's averages."""
    if method.centralized and not isinstance(method, MeanGradients):
        backend = allreduce_backend if allreduce_backend in BACKENDS else "mpi"
        return TransportChoice(ranks, backend, is_for_allreduce=True)
    return TransportChoice(ranks, transport, why_mpi_only(method, Options(on_failure=ranks.may_lose_ranks)))


class MixerBuilder:
    """Builds the mixer of an algorithm: an allreduce, the neighbors of a graph, or groups of ranks on it.

    All ranks create it together, and use it again when some of them have died.

    Args:
        ranks: the world.
        algorithm: the algorithm of the first step.
        graph: of ranks, or of groups of them.
        allreduce_backend: what carries an allreduce.
        compression: the dtype that exchanged values are rounded to, or None.
        group_size: the number of ranks of a group, "node", or None for no groups.
        overlap: whether averages can run in the background.
        transport: one of `TRANSPORTS`.
        may_switch: whether the optimizer, a loaded state or `set_graph` can still replace the algorithm.
        momentum: that of the optimizer, for warnings about the graph.

    Attributes:
        algorithm: the algorithm that mixers are built for now.
        graph: the graph that mixers are built for now.
        compression: as passed.
        transport: what that has become, for the parameters that it has last been told.
        has_background: whether the mixer can run averages in the background.
        overlaps: whether hooks of the model start these averages, and wait for them.
        has_changed_graph: whether `set_graph` or a loaded state has replaced the first graph.
        automatic: what "auto" has become, or None where the user has named a graph.

    Raises:
        ValueError: on every rank, when groups do not come out even.
    """

    def __init__(
        self,
        ranks: World,
        algorithm: Algorithm,
        graph: str | Topology | Schedule,
        allreduce_backend: str,
        compression: torch.dtype | None,
        group_size: int | str | None,
        overlap: bool = False,
        transport: str = "auto",
        may_switch: bool = False,
        momentum: float = 0.0,
    ) -> None:
        self._may_switch = may_switch
        self._ranks = ranks
        self.algorithm = algorithm
        self._momentum = momentum
        self._has_groups = group_size is not None
        self._allreduce_backend = allreduce_backend
        self.compression = compression
        options = Options(overlap=overlap, on_failure=ranks.recovery is not None)
        self.has_background = ranks.size > 1 and runs_in_background(algorithm, options)
        self.overlaps = overlap and self.has_background
        self.has_changed_graph = False
        self.transport = choice_of(ranks, algorithm, transport, allreduce_backend)
        self._choose(graph)
        self._members, self._group_size = ranks.attempt(lambda: self._find_members(group_size))

    def _choose(self, graph: str | Topology | Schedule) -> None:
        """Build mixers of this graph from now on."""
        self.automatic = None
        if is_auto(graph):
            self.automatic = AutomaticGraph(self._ranks, self.algorithm, self._has_groups, self._may_switch)
        self.graph = self.automatic.name if self.automatic else graph

    def _find_members(self, group_size: int | str | None) -> tuple[list[int], int]:
        """Return the ranks that graph and groups are meant for, which may have died since, and the size of groups."""
        ranks = self._ranks
        size = 1 if group_size is None else group_size
        if ranks.recovery and ranks.recovery.losses and isinstance(size, int) and size > 0:
            at_first = ranks.size + sum(len(loss.ranks) for loss in ranks.recovery.losses)
            if getattr(self.graph, "n", at_first // size if size > 1 else 0) * size == at_first:
                return list(range(at_first)), size
        members = ranks.recovery.numbers if ranks.recovery else list(range(ranks.size))
        return members, 1 if group_size is None else check_group_size(ranks, group_size)

    def build(self) -> RankMixer:
        """Build the mixer of the ranks that are left, with the current graph.

        Raises:
            ValueError: on every rank, when the graph does not fit the algorithm or the number of ranks.
        """
        if self.algorithm.asynchronous:
            return self._build_pairwise()
        return self._surviving(self._build_synchronous(self.graph))

    def build_for_mean(self) -> RankMixer:
        """Build a plain allreduce, which needs no communicator of its own. It averages the losses of closures."""
        mixer = AllreduceMixer(self._ranks, "mpi", choice=self.transport)
        mixer.set_schedule(schedule("complete", self._ranks.size))
        return self._surviving(mixer)

    def _surviving(self, mixer: RankMixer) -> RankMixer:
        recovery = self._ranks.recovery
        return SurvivingMixer(mixer, recovery) if recovery else mixer

    def schedule(self) -> Schedule:
        """Return the schedule of the current graph, on all ranks together."""
        return self._prepare(self.graph)[0]

    def _build_synchronous(self, requested: str | Topology | Schedule) -> RankMixer:
        if self.algorithm.centralized:
            return AllreduceMixer(self._ranks, self._allreduce_backend, self.compression, self.transport)
        graph, groups = self._prepare(requested)
        if self.algorithm.streams:
            return StreamingMixer(self._ranks, graph)
        sizes = groups if max(groups) > 1 else None
        return NeighborMixer(
            self._ranks, graph, self.compression, choice=self.transport, groups=sizes, overlap=self.has_background
        )

    def _build_pairwise(self) -> RankMixer:
        graph, groups = self._prepare(self.graph)
        options: dict[str, Any] = self.algorithm.pairing(graph)._asdict() | {"compression": self.compression}
        if self._group_size == 1:
            return PairwiseMixer(self._ranks, graph, **options)
        return SuperLearnerMixer(self._ranks, graph, groups, **options)

    def set_graph(
        self, graph: str | Topology | Schedule, algorithm: Algorithm, use: Callable[[Schedule], None]
    ) -> None:
        """Hand the schedule of another graph to `use`, and build mixers of that graph and algorithm from now on.

        Raises:
            ValueError: on every rank, as for `build`, or when the algorithm has no graph.
        """
        if algorithm.centralized and not self._may_switch:
            name = shown_name(algorithm.name)
            raise ValueError(f"set_graph cannot be used with algorithm {name!r}, which has no graph.")
        before = self.automatic, self.graph, self.algorithm
        self.algorithm = algorithm
        self._choose(graph)
        try:
            if not algorithm.centralized:
                self._ranks.attempt(lambda: use(self.schedule()))
        except ValueError:
            self.automatic, self.graph, self.algorithm = before
            raise
        self.has_changed_graph = True

    def state_dict(self) -> dict[str, Any]:
        """Return the entry of the runner's state that names the automatic graph."""
        return self.automatic.state_dict() if self.automatic else {}

    def settle(self, step_count: int, use: Callable[[Schedule], None]) -> None:
        """Before a step, hand to `use` the graph that loaded states ask for, if that is another one than so far."""
        if not self.automatic:
            return
        self.automatic.settle(step_count)
        if (name := self.automatic.name) != self.graph:
            if not self.algorithm.centralized:
                self._ranks.attempt(lambda: use(self._prepare(name)[0]))
            self.graph = name
            self.has_changed_graph = True

    def _prepare(self, graph: str | Topology | Schedule) -> tuple[Schedule, list[int]]:
        """Return the schedule that the algorithm mixes with, and the number of ranks in each group."""
        ranks = self._ranks
        left, groups = self._remaining(graph)

        def prepare() -> Schedule:
            prepared = prepare_schedule(self.algorithm, left, len(groups))
            check_drift(self.algorithm, prepared, self._momentum)
            return prepared

        return ranks.run_collectively(lambda: ranks.warn_on_rank_0(prepare)), groups

    def _remaining(self, graph: str | Topology | Schedule) -> tuple[str | Topology | Schedule, list[int]]:
        """Return the graph of the groups that are left, and the number of ranks in each; 1 without groups."""
        ranks = self._ranks
        count = len(self._members) // self._group_size
        if ranks.recovery is None or ranks.size == len(self._members):
            return graph, [self._group_size] * count
        left = remaining_groups([self._members.index(number) for number in ranks.recovery.numbers], self._group_size)
        resize = partial(resized, survivors=list(left), check=self.algorithm.prepare)
        return ranks.warn_on_rank_0(lambda: resize(schedule(graph, count))), list(left.values())
