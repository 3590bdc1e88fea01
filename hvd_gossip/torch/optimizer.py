"""Any torch optimizer made distributed: the same object, whose `step` also averages with the other replicas."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.algorithms import Algorithm, algorithm as build_algorithm
from hvd_gossip.algorithms.compatibility import check_combination
from hvd_gossip.comm.asynchronous.mixer import PairwiseMixer
from hvd_gossip.comm.asynchronous.super_learners import SuperLearnerMixer
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set
from hvd_gossip.comm.collectives.process_set_world import world_of
from hvd_gossip.comm.mixers.allreduce import ALLREDUCE_BACKENDS
from hvd_gossip.comm.runtime.world import Resources
from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.torch.arguments import (
    check_can_continue,
    check_exchange,
    check_groups,
    check_hints,
    check_overlap,
    parameter_names,
)
from hvd_gossip.torch.asynchronous_runner import AsynchronousRunner, SuperLearnerRunner
from hvd_gossip.torch.collective_ops.reduce_op import Average, ReduceOp, Sum, reduction
from hvd_gossip.torch.compression import Compression, sent_as
from hvd_gossip.torch.gossip_optimizer import GossipOptimizer, check_closure, check_optimizer, make_distributed
from hvd_gossip.torch.mixer_builder import MixerBuilder
from hvd_gossip.torch.optimizer_runner import OptimizerRunner
from hvd_gossip.torch.overlap import overlap_exchanges
from hvd_gossip.torch.replacements import FixedAttributes
from hvd_gossip.torch.runners import make_way_for, register_runner
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["DistributedOptimizer"]

RUNNERS: dict[type, type[OptimizerRunner]] = {
    PairwiseMixer: AsynchronousRunner,
    SuperLearnerMixer: SuperLearnerRunner,
}
"""What runs an algorithm with a mixer of this type; all others are run by `OptimizerRunner`."""


def DistributedOptimizer(
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[tuple[str, Tensor]] | None = None,
    compression: Any = Compression.none,
    backward_passes_per_step: int = 1,
    op: ReduceOp = Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    sparse_as_dense: bool = False,
    process_set: ProcessSet | None = global_process_set,
    *,
    graph: str | Topology | Schedule | None = None,
    algorithm: str | Algorithm = "dpsgd",
    allreduce_backend: str = "horovod",
    overlap: nn.Module | None = None,
    parts: Sequence[nn.Module] = (),
    group_size: int | str | None = None,
) -> GossipOptimizer:
    """Make an optimizer distributed, in place: it stays the same object and an instance of its class.

    D-PSGD: `x_i <- sum_j W[i, j] (x_j + u(x_j, g_j))`, u the wrapped optimizer's own update.

    Args:
        optimizer: any `torch.optim.Optimizer`; its parameters move into flat buffers, each with a storage of its own.
        named_parameters: `model.named_parameters()`; names appear in messages.
        compression: `Compression.fp16` or `Compression.bf16` sends 16 bits for each number: parameters, or with
            `algorithm="allreduce"` gradients (fp16 only).
        backward_passes_per_step: how many backward passes add up their gradients before `step` is called. One more
            raises an AssertionError, and so does `zero_grad` between `backward` and `step`, as in Horovod.
        op: `Average`, or `Sum` for gradients of `algorithm="allreduce"`.
        gradient_predivide_factor: Horovod's hint, which changes no result here.
        num_groups: Horovod's older word for `groups`.
        groups: Horovod's hint, a number or lists of parameters; gradients are averaged in one buffer in any case.
        sparse_as_dense: Horovod's hint; sparse gradients are exchanged dense and given back sparse.
        process_set: the ranks that train together; a rank outside trains alone. Their allreduce is MPI's own.
        graph: a name with options, as "ring" or "base_k:k=2", a `Topology`, or a `Schedule` (default: "exponential");
            `algorithm="allreduce"` has none, and warns of it.
        algorithm: "dpsgd" (update, then mix), "dpsgd:order=awc" (mix, then update), "allreduce", another name of
            `hvd_gossip.algorithms`, or an `Algorithm`.
        allreduce_backend: what carries `algorithm="allreduce"`: "horovod", or "mpi" where Horovod is not installed.
        overlap: the model, to run averages in the background of its forward and backward passes.
        parts: modules of that model, so that after an update each waits only for its own average, when it is called.
        group_size: ranks that follow each other and hold the mean of their group, while groups gossip with groups on
            `graph`, which is one of groups then; "node" for the ranks of a node (default: no groups).

    Returns:
        The optimizer given, which is now a `GossipOptimizer` too.

    Raises:
        ValueError: an argument that is impossible, on every rank alike.
        RuntimeError: `algorithm="allreduce"` without Horovod.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> model = torch.nn.Linear(4, 2)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), graph="ring")
        >>> model(torch.ones(1, 4)).sum().backward()
        >>> optimizer.step()
        >>> optimizer.gossip.step_count
        1

    Sources: Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms? (2017), arXiv:1705.09056;
    Sergeev and Del Balso, Horovod: fast and easy distributed deep learning in TensorFlow (2018), arXiv:1802.05799.
    """
    process_set = global_process_set if process_set is None else process_set
    ranks = world_of(process_set)
    if process_set is not global_process_set:
        # Horovod itself would have to know the set too.
        allreduce_backend = "mpi"
    parts = list(parts) if isinstance(parts, Iterator) else parts

    def check() -> tuple[Algorithm, dict[int, str]]:
        check_optimizer(optimizer)
        spec_string.check_choice("allreduce_backend", allreduce_backend, ALLREDUCE_BACKENDS)
        check_hints(backward_passes_per_step, op, gradient_predivide_factor)
        check_groups(groups, num_groups)
        method = build_algorithm(algorithm)
        dtype = sent_as(compression)
        check_exchange(method, dtype, op)
        check_combination(method, optimizer.param_groups, dtype, group_size)
        if method.asynchronous:
            check_closure(optimizer)
        names = parameter_names(optimizer, named_parameters)
        check_overlap(method, overlap, parts, names, group_size)
        if ranks.recovery:
            check_can_continue(method, allreduce_backend)
        return method, names

    method, names = ranks.run_collectively(check)
    if method.centralized and graph is not None and ranks.rank == 0:
        warn_user(f"got a graph with algorithm {method.name!r}, which averages over all ranks: leave graph out")
    graph = "exponential" if graph is None else graph
    dtype = sent_as(compression)
    ranks.check_all_same(
        {
            "algorithm": algorithm if isinstance(algorithm, str) else method.name,
            "allreduce_backend": allreduce_backend,
            "compression": dtype,
            "op": op,
            "group_size": group_size,
            "overlap": overlap is not None,
            "parts": len(parts),
        }
    )
    mixers = MixerBuilder(ranks, method, graph, allreduce_backend, dtype, group_size)
    make_way_for(optimizer, ranks)
    resources, overlaps = Resources(ranks), overlap is not None

    def create_runner() -> OptimizerRunner:
        with resources.collect():
            mixer, scale = mixers.build(), ranks.size if reduction(op) is Sum else 1
        kind = RUNNERS.get(type(mixer), OptimizerRunner)
        return kind(optimizer, method, mixer, resources, names, scale, overlaps, backward_passes_per_step)

    # A rank that dies meanwhile lets the others begin again.
    runner = ranks.attempt(create_runner)
    if overlap is not None:
        overlap_exchanges(overlap, runner, parts)
    register_runner(optimizer, runner, mixers, ranks)
    distributed = make_distributed(optimizer, runner)
    distributed.op, distributed.process_set = op, process_set
    distributed.gradient_predivide_factor, distributed.sparse_as_dense = gradient_predivide_factor, sparse_as_dense
    runner.before_step = FixedAttributes(distributed)
    return distributed
