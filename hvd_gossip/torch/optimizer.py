"""Any torch optimizer made distributed: the same object, whose `step` also averages with the other replicas."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.compatibility import (
    allreduce_backend_of,
    check_options,
)
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set, world_of
from hvd_gossip.comm.runtime.world import Resources, World
from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.torch.clipping import follow_clipping
from hvd_gossip.torch.collective_ops.reduce_op import Average, ReduceOp, Sum, reduction
from hvd_gossip.torch.engine.mixer_builder import MixerBuilder
from hvd_gossip.torch.engine.mixing.overlap import overlap_exchanges
from hvd_gossip.torch.engine.registry import make_way_for, register_runner
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.surviving import SurvivingRunner
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.gossip_optimizer import GossipOptimizer, check_optimizer, make_distributed
from hvd_gossip.torch.optimizer_arguments import Arguments, Plan, agree_on
from hvd_gossip.torch.replacements import FixedAttributes
from hvd_gossip.torch.sharded.mesh import Sharding, find_sharding
from hvd_gossip.torch.sharded.runner import ShardedRunner

__all__ = ["DistributedOptimizer"]


def DistributedOptimizer(
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[tuple[str, Tensor]] | None = None,
    compression: Any = "auto",
    backward_passes_per_step: int = 1,
    op: ReduceOp = Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    sparse_as_dense: bool = False,
    process_set: ProcessSet | None = global_process_set,
    *,
    graph: str | Topology | Schedule | None = "auto",
    algorithm: str | Algorithm = "auto",
    allreduce_backend: str = "horovod",
    overlap: nn.Module | None = None,
    parts: Sequence[nn.Module] = (),
    group_size: int | str | None = None,
    fit_to_link: bool = False,
    transport: str = "auto",
) -> GossipOptimizer:
    """Make an optimizer distributed. This works in place: it remains the same object and an instance of its class.

    By default, each step applies the wrapped optimizer's own update to the mean gradient of all ranks, as with Horovod.
    The mean is exact within a node, takes 4 bits per value between nodes, and overlaps with the backward pass. With
    `algorithm="gossip"`, the mean may arrive one step late, and each rank looks ahead with its own gradient meanwhile.

    Args:
        optimizer: any `torch.optim.Optimizer`. Methods that average parameters move them into flat buffers. If
            `fully_shard` has sharded them, the ranks of their mesh form one replica, and ranks that hold the same shard
            average with each other.
        named_parameters: `model.named_parameters()`. The names pair the parameters of different ranks and of a loaded
            state. A group whose order differs between ranks is sorted by name.
        compression: one of `Compression`, or its name. With "auto", the default and "gossip" send 4 bits per value
            between nodes, and everything else is exact, as with "none". "fp16" and "bf16" send 16-bit floats, and
            "int4" averages gradients in 4 bits between all ranks. `algorithm="allreduce"` does not support "bf16".
            L-BFGS gets exact means instead of 4 bits.
        backward_passes_per_step: the number of backward passes whose gradients accumulate before `step`. With the
            default method, the last of them ends with the mean in `.grad`, and so does each further one. With others,
            as in Horovod, one more pass raises an AssertionError, as does `zero_grad` between `backward` and `step`.
        op: `Average`. If gradients are averaged, `Sum` adds them up instead.
        gradient_predivide_factor: accepted for compatibility with Horovod; it does not change the result.
        num_groups: Horovod's deprecated name for `groups`.
        groups: accepted for compatibility with Horovod; the package chooses its own buckets.
        sparse_as_dense: accepted for compatibility with Horovod; sparse gradients are always sent as dense tensors and
            returned as sparse ones.
        process_set: the ranks that train together. A rank outside the set trains alone. Within a set, MPI's allreduce
            is used instead of Horovod's.
        graph: a name with options, such as "ring" or "base_k:k=2", a `Topology`, or a `Schedule`. If the algorithm
            needs a graph, "auto" is "exponential" on one node; on several nodes, it sends one model per node and step.
        algorithm: "auto" is "mean", unless another argument needs replicas that differ. With `graph`, `group_size` or
            `fit_to_link`, it is "gossip", which there means D-PSGD with allreduce's step sizes and corrected momentum.
            Otherwise "gossip" takes the options `tolerance` and `delay`, as in "gossip:tolerance=0.03". "allreduce",
            the names in `hvd_gossip.algorithms`, and an `Algorithm` run as they are defined.
        allreduce_backend: the library for `algorithm="allreduce"`: "horovod", "mpi", "nccl" or "gloo".
        overlap: pass the model to average during its forward and backward passes. Without a graph, this only lets the
            mean of "gossip" arrive late between nodes even if it does not take 4 bits.
        parts: modules of that model. Each one then waits only for the average of its own parameters.
        group_size: the number of consecutive ranks that form a group and hold its mean, or "node" for the ranks of a
            node. `graph` then connects groups instead of ranks.
        fit_to_link: for slow networks. Neighbors exchange in the background as much of the model as their link can
            carry. Results then depend on measured times.
        transport: the library for all other methods: "mpi", "nccl" or "gloo". "auto" is MPI for parameters on CPUs, and
            NCCL on GPUs if a trial exchange succeeds. `optimizer.gossip.transport` holds the choice.

    Returns:
        The same optimizer, which is now also a `GossipOptimizer`.

    Raises:
        ValueError: on every rank, if an argument is invalid or two arguments cannot be combined.
        RuntimeError: if `algorithm="allreduce"` needs Horovod and it is not available.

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
    ranks.run_collectively(lambda: check_optimizer(optimizer))
    arguments = Arguments(
        compression=compression,
        passes=backward_passes_per_step,
        op=op,
        predivide=gradient_predivide_factor,
        num_groups=num_groups,
        groups=groups,
        is_subset=process_set is not global_process_set,
        graph=AUTO if graph is None else graph,
        algorithm=algorithm,
        allreduce_backend=allreduce_backend,
        overlap=overlap,
        parts=list(parts) if isinstance(parts, Iterator) else parts,
        group_size=group_size,
        fit_to_link=fit_to_link,
        transport=transport,
    )
    sharding = find_sharding(ranks, parameters_of(optimizer))
    plan = agree_on(arguments, optimizer, named_parameters, ranks, sharding)
    runner = start_runner(optimizer, arguments, plan, ranks, sharding)
    distributed = make_distributed(optimizer, runner)
    distributed.op = op
    distributed.process_set = process_set
    distributed.gradient_predivide_factor = gradient_predivide_factor
    distributed.sparse_as_dense = sparse_as_dense
    runner.before_step = FixedAttributes(distributed)
    return distributed


def start_runner(
    optimizer: torch.optim.Optimizer, arguments: Arguments, plan: Plan, ranks: World, sharding: Sharding | None
) -> OptimizerRunner:
    """Connect the ranks, and return the object that takes the optimizer's steps."""
    # With shards, this rank only deals with the ranks that hold the same one.
    peers = sharding.peers if sharding else ranks
    algorithm = plan.method.algorithm
    mixers = MixerBuilder(
        peers,
        algorithm,
        arguments.graph,
        allreduce_backend_of(algorithm, plan.options),
        plan.dtype,
        arguments.group_size,
        plan.options.overlap,
        arguments.transport,
        plan.request.is_open,
        plan.options.momentum,
    )
    make_way_for(optimizer, peers)
    create: Callable[..., OptimizerRunner] = OptimizerRunner
    if sharding:
        create = partial(ShardedRunner, sharding)
    elif peers.recovery and not algorithm.asynchronous:
        # Asynchronous ranks need no recovery, since none of them waits for another.
        create = SurvivingRunner
    scale = peers.size if reduction(arguments.op) is Sum else 1
    create = partial(create, optimizer, plan.request, mixers, Resources(peers), plan.names, scale, arguments.passes)
    # A rank that dies meanwhile lets the others begin again.
    runner = peers.attempt(create)
    runner.needs_closure = plan.options.needs_closure
    runner.methods.check_gossip = partial(check_options, options=plan.options)
    if arguments.overlap is not None:
        overlap_exchanges(arguments.overlap, runner, arguments.parts)
    register_runner(optimizer, runner, peers)
    if peers.size > 1 and (plan.request.is_open or algorithm.uses_gain or isinstance(algorithm, MeanGradients)):
        follow_clipping(runner)
    return runner
