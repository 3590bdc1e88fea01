"""Any torch optimizer made distributed: the same object, whose `step` also averages with the other replicas."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.compatibility import (
    Options,
    allreduce_backend_of,
    check_options,
    is_named,
    momentum_of,
    option_warnings,
)
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.feedback.optimizer_kinds import has_momentum
from hvd_gossip.algorithms.kept_weights import has_custom_step
from hvd_gossip.algorithms.method_choice import Method, Request, choose_method
from hvd_gossip.algorithms.notices import warn_of_short_steps
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set, world_of
from hvd_gossip.comm.mixers.allreduce import ALLREDUCE_BACKENDS
from hvd_gossip.comm.runtime.world import Resources
from hvd_gossip.comm.transport.choice import check_transport
from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.graphs.registry import AUTO, is_auto
from hvd_gossip.mixing.wide_parameters import is_narrow
from hvd_gossip.torch.clipping import follow_clipping
from hvd_gossip.torch.collective_ops.reduce_op import Average, ReduceOp, Sum, reduction
from hvd_gossip.torch.compression import sent_as
from hvd_gossip.torch.engine.chosen_method import Choice
from hvd_gossip.torch.engine.mixer_builder import MixerBuilder
from hvd_gossip.torch.engine.mixing.overlap import overlap_exchanges
from hvd_gossip.torch.engine.pairing import UNNAMED, sort_groups_that_differ
from hvd_gossip.torch.engine.registry import make_way_for, register_runner
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.surviving import SurvivingRunner
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.gossip_optimizer import GossipOptimizer, check_optimizer, make_distributed, needs_closure
from hvd_gossip.torch.replacements import FixedAttributes
from hvd_gossip.torch.sharded.mesh import find_sharding
from hvd_gossip.torch.sharded.runner import ShardedRunner
from hvd_gossip.utils.option_checks import check_flag, check_integer
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["DistributedOptimizer"]

STEP_SIZE_OPTIONS = {"d0", "reps_rel"}
"""Options of the optimizers that need no learning rate: Prodigy, D-Adaptation and DoG."""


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
        backward_passes_per_step: the number of backward passes whose gradients accumulate before `step`. The default
            method allows any number, and keeps norms and clipping local until this one is reached. With others, as in
            Horovod, one more pass raises an AssertionError, and so does `zero_grad` between `backward` and `step`.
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
    sharding = find_sharding(ranks, parameters_of(optimizer))
    replicas = sharding.peers.size if sharding else ranks.size
    parts = list(parts) if isinstance(parts, Iterator) else parts
    graph = AUTO if graph is None else graph
    overlaps = overlap is not None

    def check() -> tuple[Request, Options, dict[int, str]]:
        check_transport("allreduce_backend", allreduce_backend, ALLREDUCE_BACKENDS)
        check_transport("transport", transport)
        check_hints(backward_passes_per_step, gradient_predivide_factor)
        check_groups(groups, num_groups)
        options = Options(
            graph=is_named(graph),
            group_size=group_size,
            compression=None if is_auto(compression) else sent_as(compression),
            overlap=overlap is not None,
            parts=bool(parts),
            fit_to_link=check_flag("fit_to_link", fit_to_link),
            on_failure=ranks.recovery is not None,
            transport=transport,
            allreduce_backend=allreduce_backend,
            sums=reduction(op) is not Average,
            predivides=gradient_predivide_factor != 1.0,
            momentum=momentum_of(optimizer.param_groups),
            process_set=process_set is not global_process_set,
            is_sharded=sharding is not None,
            optimizer_name=type(optimizer).__name__,
            is_custom_optimizer=has_custom_step(optimizer),
            needs_closure=needs_closure(optimizer),
            is_zero_redundancy=ranks.size > 1 and is_zero_redundancy(optimizer),
            estimates_step_size=replicas > 1 and not STEP_SIZE_OPTIONS.isdisjoint(getattr(optimizer, "defaults", ())),
            lacks_momentum=not has_momentum(optimizer),
        )
        request = Request(
            algorithm,
            has_graph=options.graph or group_size is not None,
            fit_to_link=fit_to_link,
            overlap=overlaps,
            compression=AUTO if is_auto(compression) else options.compression,
            is_script=True,
            spans_nodes=(sharding.peers if sharding else ranks).spans_nodes,
        )
        method = choose_method(request, optimizer)
        names = parameter_names(optimizer, named_parameters)
        check_overlap(overlap, parts, names)
        check_options(*first_steps(request, method, options))
        return request, options, names

    request, options, names = ranks.run_collectively(check)
    sort_groups_that_differ(ranks, optimizer, names)
    method = choose_method(request, optimizer)
    if ranks.rank == 0:
        for message in option_warnings(*first_steps(request, method, options)):
            warn_user(message)
        warn_of_short_steps(method.algorithm, optimizer, replicas)
    allreduce_backend = allreduce_backend_of(method.algorithm, options)
    # The method depends on `normalizes_gradients`, which the ranks compare in the first step.
    named = choose_method(request._replace(is_script=False, spans_nodes=False)).algorithm
    # An open request may turn to a graph later. The mean has a format of its own.
    dtype = options.compression or implied_compression(optimizer, DPSGD() if request.is_open else named)
    ranks.check_all_same(
        {
            "algorithm": algorithm if isinstance(algorithm, str) else named.name,
            "whether a graph was named": request.has_graph,
            "the algorithm's gain": bool(named.uses_gain),
            "the algorithm's momentum correction": named.corrects_momentum,
            "allreduce_backend": allreduce_backend,
            "compression": dtype,
            "whether compression is 'auto'": is_auto(compression) and isinstance(named, MeanGradients),
            "op": op,
            "group_size": group_size,
            "overlap": overlap is not None,
            "parts": len(parts),
            "fit_to_link": fit_to_link,
            "transport": transport,
            "graph 'auto'": is_auto(graph) and bool(ranks.latency),
        }
    )
    if sharding:
        # From here on, this rank only deals with the ranks that hold the same shard.
        ranks = sharding.peers
    mixers = MixerBuilder(
        ranks,
        method.algorithm,
        graph,
        allreduce_backend,
        dtype,
        group_size,
        overlaps,
        transport,
        request.is_open,
        options.momentum,
    )
    make_way_for(optimizer, ranks)
    resources = Resources(ranks)

    def create_runner() -> OptimizerRunner:
        arguments = (
            optimizer,
            Choice(request),
            mixers,
            resources,
            names,
            ranks.size if reduction(op) is Sum else 1,
            backward_passes_per_step,
        )
        if sharding:
            return ShardedRunner(sharding, *arguments)
        # Asynchronous ranks need no recovery, since none of them waits for another.
        if ranks.recovery and not named.asynchronous:
            return SurvivingRunner(*arguments)
        return OptimizerRunner(*arguments)

    # A rank that dies meanwhile lets the others begin again.
    runner = ranks.attempt(create_runner)
    if overlap is not None:
        overlap_exchanges(overlap, runner, parts)
    register_runner(optimizer, runner, ranks)
    if ranks.size > 1 and (
        request.is_open or method.algorithm.uses_gain or isinstance(method.algorithm, MeanGradients)
    ):
        follow_clipping(runner)
    distributed = make_distributed(optimizer, runner)
    distributed.op = op
    distributed.process_set = process_set
    distributed.gradient_predivide_factor = gradient_predivide_factor
    distributed.sparse_as_dense = sparse_as_dense
    runner.before_step = FixedAttributes(distributed)
    runner.needs_closure = options.needs_closure
    runner.check_gossip = partial(check_options, options=options)
    return distributed


def first_steps(request: Request, method: Method, options: Options) -> tuple[Algorithm, Options]:
    """Return what has to be checked now. Gossip has the same options if the optimizer makes it take the mean."""
    if request.is_open and not request.implies_mean:
        return choose_method(request).algorithm, options
    return method.algorithm, options


def implied_compression(optimizer: torch.optim.Optimizer, method: Algorithm) -> torch.dtype | None:
    """Return the dtype of a 16-bit model that is averaged in float32, so that it sends no more bytes than it has."""
    parameters = [parameter for parameter in parameters_of(optimizer) if parameter.requires_grad]
    is_narrow_model = len({parameter.dtype for parameter in parameters}) == 1 and is_narrow(parameters[0])
    can_compress = method.capabilities.allows_compression and not method.centralized
    return parameters[0].dtype if is_narrow_model and can_compress and has_custom_step(optimizer) else None


def is_zero_redundancy(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer leaves the update of some parameters to other ranks."""
    # The class is recognized by its name, since importing it takes long.
    return any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)


def check_hints(passes: int, predivide: float) -> None:
    """Check the values of Horovod's arguments.

    Raises:
        ValueError: a value has no meaning.
    """
    check_integer("backward_passes_per_step", passes)
    if not predivide > 0:
        raise ValueError(f"gradient_predivide_factor must be a positive number, but got {predivide!r}.")


def check_groups(groups: Any, num_groups: int) -> None:
    """Check Horovod's groups of gradients, which change no result.

    Raises:
        ValueError: neither a positive number nor lists of tensors, or a tensor stands twice.
    """
    if num_groups != 0:
        warn_user("num_groups is deprecated, as in Horovod. Use groups instead.", DeprecationWarning)
        groups = num_groups if groups is None else groups
    if groups is None or (isinstance(groups, int) and groups > 0):
        return
    if not isinstance(groups, list):
        raise ValueError(f"groups must be a positive number or a list of lists of parameters, but got {groups!r}.")
    members = [member for group in groups for member in group]
    if any(not isinstance(member, Tensor) for member in members):
        raise ValueError("groups must be a list of lists of parameters, but contains something else.")
    if len({id(member) for member in members}) < len(members):
        raise ValueError("A parameter appears twice in groups. List each parameter once.")


def check_overlap(model: Any, parts: Any, names: Mapping[int, str]) -> None:
    """Check the model whose passes overlap with communication, and its parts.

    Raises:
        ValueError: it is not the model of the trained parameters, or the parts belong to another model.
    """
    if isinstance(parts, nn.Module) or not isinstance(parts, Sequence):
        raise ValueError(f"parts must be a list of modules, such as model.children(), but got {type(parts).__name__}.")
    if model is None:
        return
    if not isinstance(model, nn.Module):
        raise ValueError(f"overlap must be the model or None, but got {model!r}.")
    if any(not any(part is module for module in model.modules()) for part in parts):
        raise ValueError("Each of parts must be a module of the model that is passed as overlap.")
    own = {id(parameter) for parameter in model.parameters()}
    if foreign := [name for key, name in names.items() if key not in own]:
        raise ValueError(
            f"overlap must be the model that the optimizer trains, but it lacks {foreign[0]!r} ({len(foreign)} of "
            f"{len(names)} trained parameters)."
        )


def parameter_names(
    optimizer: torch.optim.Optimizer, named_parameters: Iterable[tuple[str, Tensor]] | None
) -> dict[int, str]:
    """Return the names of the optimizer's parameters by id, numbered by position where the user gave none.

    Raises:
        ValueError: a name stands twice, or a parameter of the optimizer has none.
    """
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    if named_parameters is None:
        return {id(p): f"{UNNAMED}{index}" for index, p in enumerate(parameters)}
    pairs = list(named_parameters)
    if any(not isinstance(pair, tuple) or len(pair) != 2 for pair in pairs):
        raise ValueError("named_parameters must consist of pairs of name and tensor, as model.named_parameters() does.")
    seen: set[str] = set()
    for name, _ in pairs:
        if name in seen:
            raise ValueError(f"The names in named_parameters must be unique, but {name!r} appears twice.")
        seen.add(name)
    names = {id(p): name for name, p in pairs}
    if missing := sum(id(p) not in names for p in parameters):
        raise ValueError(f"named_parameters lacks {missing} of the optimizer's {len(parameters)} parameters.")
    return names
