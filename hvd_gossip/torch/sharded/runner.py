"""The steps of a distributed optimizer whose replica is sharded over several ranks."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, ClassVar

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from hvd_gossip.algorithms.feedback import statistics
from hvd_gossip.algorithms.feedback.measurements import Measurements, Take
from hvd_gossip.algorithms.feedback.trained import Trained
from hvd_gossip.algorithms.gossip import has_equal_replicas
from hvd_gossip.algorithms.method_choice import Request
from hvd_gossip.balance.monitor import Obstacle
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.world import Resources, World
from hvd_gossip.mean_gradients.agreement import Agreement
from hvd_gossip.mean_gradients.edit_check import EditCheck
from hvd_gossip.mean_gradients.votes import Call, Occasion
from hvd_gossip.mixing.background_means import BackgroundMeans
from hvd_gossip.mixing.flat_buffers import FlatGradients
from hvd_gossip.mixing.kernels.tensor_lists import TensorList
from hvd_gossip.mixing.kernels.updates import Coordinates
from hvd_gossip.torch.engine.base import Engine
from hvd_gossip.torch.engine.gradient_probe import Clip, GradientProbe
from hvd_gossip.torch.engine.loaded_state import without_own_state
from hvd_gossip.torch.engine.mean.engine import MeanEngine
from hvd_gossip.torch.engine.mean.gossip import GossipEngine
from hvd_gossip.torch.engine.mean.reports import Report
from hvd_gossip.torch.engine.mixer_builder import MixerBuilder
from hvd_gossip.torch.engine.mixing.engine import MixingEngine
from hvd_gossip.torch.engine.mixing.feedback import RankFeedback
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.sharded.local_view import LocalView, Shard, local_view
from hvd_gossip.torch.sharded.mesh import Sharding, is_sharded
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["ShardedRunner"]


class ShardedMeasurements(Measurements):
    """Measures whole replicas, so that all shards get the same gains.

    Each rank samples those coordinates of the whole parameters that lie in its shards, and leaves zeros for the others.
    A sum over the replica then gives each of its ranks the samples that an unsharded replica would have taken.
    """

    def __init__(self, sharding: Sharding, means: BackgroundMeans, is_asynchronous: bool) -> None:
        super().__init__(means, is_asynchronous)
        self._mesh = sharding.mesh
        self._rank = sharding.mesh.get_local_rank()
        self._ranks = sharding.mesh.size()

    def _plan_sample(self, trained: Trained, coordinates: Coordinates, like: Tensor) -> Take:
        indices = [start + stride * np.arange(count) for start, stride, count in zip(*coordinates, strict=True)]
        owners = np.arange(len(indices)).repeat(list(map(len, indices)))
        inner, size, first, own_size = np.array(list(map(self._find_part, trained.parameters.tensors)))[owners].T
        slices, within = np.divmod(np.concatenate(indices), inner)
        outer, position = np.divmod(slices, size)
        is_own = (first <= position) & (position < first + own_size)
        local = (outer * own_size + position - first) * inner + within
        plan = np.stack([np.flatnonzero(is_own), local[is_own]])
        places, joined = accelerator.to_device(torch.from_numpy(plan), like.device)
        local_indices = joined.split(np.bincount(owners[is_own], minlength=len(indices)).tolist())

        def take(tensors: TensorList) -> Tensor:
            pairs = zip(tensors.as_matrices(1).tensors, local_indices, strict=True)
            parts = [like.new_zeros(len(at)) if t is None else t.take(at.to(t.device)).to(like) for t, at in pairs]
            return like.new_zeros(1, len(owners)).index_copy_(1, places, torch.cat(parts)[None])

        return take

    def _find_part(self, parameter: Tensor) -> tuple[int, int, int, int]:
        """Return the real values per slice of the sharded dimension, its size, and this rank's start and size in it."""
        if not isinstance(parameter, Shard):
            # The first rank of a replica contributes the plain parameters.
            return statistics.real_length(parameter), 1, self._rank, 1
        shape = parameter.whole.shape
        dimension = parameter.whole.placements[0].dim
        inner = math.prod(shape[dimension + 1 :]) * (2 if parameter.dtype.is_complex else 1)
        # This is how `torch.chunk` divides a dimension.
        first = self._rank * math.ceil(shape[dimension] / self._ranks)
        return inner, shape[dimension], first, parameter.shape[dimension]

    def _complete_samples(self, samples: Tensor) -> Tensor:
        dist.all_reduce(samples, group=self._mesh.get_group())
        return samples


class ShardedFeedback(RankFeedback):
    """The feedback loop of a rank that holds a shard."""

    def __init__(self, sharding: Sharding, *arguments: Any) -> None:
        self._sharding = sharding
        super().__init__(sharding.peers, *arguments)

    def _new_measurements(self, means: BackgroundMeans, is_asynchronous: bool) -> Measurements:
        return ShardedMeasurements(self._sharding, means, is_asynchronous)


class ShardedProbe(GradientProbe):
    """Lets all shards of a replica clip by the same factor."""

    def __init__(self, sharding: Sharding, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._sharding = sharding

    def concerns(self, parameters: Sequence[Tensor]) -> bool:
        return any(map(is_sharded, parameters))

    def clipped_together(self) -> Sequence[Tensor]:
        # The gradients of plain parameters still differ within a replica when the script clips them.
        return [parameter for parameter in super().clipped_together() if isinstance(parameter, Shard)]

    def restrict(self, edits: EditCheck) -> None:
        # The runner itself edits the gradients of plain parameters.
        tensors = self._parameters.tensors
        edits.check_only_shards({index: p.whole for index, p in enumerate(tensors) if isinstance(p, Shard)})

    def add_shards(self, values: Tensor) -> None:
        dist.all_reduce(values, group=self._sharding.mesh.get_group())

    def whole_norm(self, clip: Clip) -> Tensor:
        norm: Any = clip.norm
        return norm.full_tensor() if hasattr(norm, "full_tensor") else norm


class ShardedMixingEngine(MixingEngine):
    _runner: ShardedRunner

    @property
    def needs_gradient_first(self) -> bool:
        """Return True: the gradients of plain parameters are averaged before the update."""
        return True

    @property
    def _clipping_ranks(self) -> World:
        """Return all ranks, since an edit may show in one shard only."""
        return world.current()

    def _new_feedback(self) -> RankFeedback:
        return ShardedFeedback(self._runner.sharding, self._guard, self.algorithm.asynchronous)


class ShardedMeanEngine(MeanEngine):
    _runner: ShardedRunner

    def synchronize(self, call: Call) -> None:
        super().synchronize(call)
        if self.agreement and self.bits and call.occasion is not Occasion.IDLE:
            with self.agreement.ignoring_writes():
                self._runner.average_plain_gradients()

    @property
    def _has_final_gradients(self) -> bool:
        # The gradients of plain parameters are first averaged within the replica.
        return all(isinstance(p, Shard) for p in self._parameters.tensors) and super()._has_final_gradients

    def _watch_next_pass(self) -> None:
        # FSDP has no hook before it adds to a gradient.
        pass

    def note_pass(self) -> None:
        agreement = self.agreement
        if agreement and agreement.holds_sum and agreement.keeps_mean:
            raise ValueError(
                "A backward pass has added to gradients that had already been summed over the replicas (op=hvd.Sum). "
                "Set backward_passes_per_step, or call optimizer.zero_grad() to discard them."
            )
        super().note_pass()

    def _refuse(self, mistake: str | None) -> None:
        # An edit may show in one shard only.
        ranks = world.current()
        (count,) = ranks.allreduce_sum([mistake is not None], "average its gradients (optimizer.step)")
        if count:
            super()._refuse(next(filter(None, ranks.allgather(mistake))))

    def _meet(self, agreement: Agreement, optimizer: Any) -> bool:
        updates = super()._meet(agreement, optimizer)
        # Each shard has rounded the plain gradients along with other neighbors.
        if self.bits:
            self._runner.average_plain_gradients()
        return updates


class ShardedGossipEngine(GossipEngine, ShardedMeanEngine):
    _runner: ShardedRunner

    def _receive(self, report: Report) -> None:
        super()._receive(report)
        if self.bits:
            self._runner.average_plain_gradients([copy for copy in self._common.tensors if not is_sharded(copy)])

    def _local_parts(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        return [Shard(tensor) if is_sharded(tensor) else tensor for tensor in tensors]


class ShardedRunner(OptimizerRunner):
    """Runs an algorithm on this rank's shards, with the ranks that hold the same shards of the other replicas.

    Args:
        sharding: this rank's place.
        optimizer: the user's, with sharded parameters.
        request: decides on the method.
        mixers: for `sharding.peers`.
        resources: of those ranks.
        names: the names of the user's parameters by id.
        arguments: the others of `OptimizerRunner`.
    """

    engine_subclasses: ClassVar[Mapping[type[Engine], type[Engine]]] = {
        MixingEngine: ShardedMixingEngine,
        MeanEngine: ShardedMeanEngine,
        GossipEngine: ShardedGossipEngine,
    }
    obstacle_to_balancing = Obstacle.SHARDS

    def __init__(
        self,
        sharding: Sharding,
        optimizer: torch.optim.Optimizer,
        request: Request,
        mixers: MixerBuilder,
        resources: Resources,
        names: Mapping[int, str],
        *arguments: Any,
    ) -> None:
        self.sharding = sharding
        view = local_view(optimizer)
        self._view: LocalView = view
        self._plain_gradients: FlatGradients | None = None
        names = {id(self._view.shard_of(p)): names[id(p)] for p in parameters_of(optimizer)}
        super().__init__(view, request, mixers, resources, names, *arguments)
        # The view has lists of its own, and the other shards would not follow.
        self.parameters.sorts_new_groups = False
        # FSDP scripts skip a step by not calling it. With allreduce, all ranks have to see the same gradient first.
        self.backward_passes.allows_discarding = request.is_open or not has_equal_replicas(mixers.algorithm)
        # Passes in which FSDP does not synchronize are not counted, so no group may ever be complete.
        self.backward_passes.warnings.expects_mean = True
        self.methods.prints_name &= sharding.mesh.get_local_rank() == 0

    @property
    def user_optimizer(self) -> torch.optim.Optimizer:
        return self._view.optimizer

    @cached_property
    def gradient_probe(self) -> GradientProbe:
        return ShardedProbe(self.sharding, self.parameters, self.backward_passes)

    @property
    def joining_ranks(self) -> World:
        return world.current()

    def select_parameters(self) -> None:
        super().select_parameters()
        plain = [parameter for parameter in self.parameters.tensors if not isinstance(parameter, Shard)]
        self._plain_gradients = FlatGradients(plain) if plain else None

    def _follow_script(self) -> None:
        self._view.follow_memory()
        super()._follow_script()

    def inspect_gradients(self, are_exchanged: bool, state: Any = None) -> None:
        self.average_plain_gradients()
        super().inspect_gradients(are_exchanged, state)

    def average_plain_gradients(self, tensors: Sequence[Tensor] = ()) -> None:
        """FSDP ignores plain parameters, so they would drift apart within a replica. Tensors can stand in for them."""
        if gradients := FlatGradients(tensors) if tensors else self._plain_gradients:
            for buffer in gradients.gather():
                dist.all_reduce(buffer, group=self.sharding.mesh.get_group())
                buffer.div_(self.sharding.mesh.size())
            gradients.scatter()

    @property
    def shard(self) -> list[int]:
        """The number of this rank's shard, and the number of shards."""
        return [self.sharding.mesh.get_local_rank(), self.sharding.mesh.size()]

    def state_dict(self, is_of_mean: bool = False) -> dict[str, Any]:
        return {**super().state_dict(is_of_mean), "shard": self.shard}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        is_of_other_shard = list(state["shard"]) != self.shard if "shard" in state else bool(state.get("algorithm"))
        if is_of_other_shard:
            warn_user(
                "The optimizer's state was saved for another shard, so the algorithm's part of it is reset. To keep "
                "the state of each replica, save and load checkpoints through hvd.ReplicaState."
            )
            state = without_own_state(state)
        super().load_state_dict(state)
