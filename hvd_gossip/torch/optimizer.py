"""Any torch optimizer made distributed: the same object, whose `step` also averages with the other replicas."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.algorithms import Algorithm, algorithm as build_algorithm
from hvd_gossip.algorithms.adaptive_groups import AdaptiveGroups, check_no_graph, choose_algorithm
from hvd_gossip.algorithms.feedback.gain import warn_of_short_steps
from hvd_gossip.algorithms.kept_weights import has_custom_step
from hvd_gossip.algorithms.runner import check_combination
from hvd_gossip.algorithms.streaming import fitted_to_link
from hvd_gossip.comm.asynchronous.mixer import PairwiseMixer
from hvd_gossip.comm.asynchronous.super_learners import SuperLearnerMixer
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set, world_of
from hvd_gossip.comm.mixers.allreduce import ALLREDUCE_BACKENDS
from hvd_gossip.comm.mixers.surviving import SurvivingMixer
from hvd_gossip.comm.runtime.world import Resources
from hvd_gossip.comm.transport.choice import check_transport
from hvd_gossip.comm.transport.torch_group import BACKENDS
from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.graphs.registry import AUTO, is_auto
from hvd_gossip.mixing.wide_parameters import is_narrow
from hvd_gossip.torch.asynchronous_runner import AsynchronousRunner, SuperLearnerRunner
from hvd_gossip.torch.collective_ops.reduce_op import Average, ReduceOp, Sum, reduction
from hvd_gossip.torch.compression import Compression, sent_as
from hvd_gossip.torch.gossip_optimizer import GossipOptimizer, check_closure, check_optimizer, make_distributed
from hvd_gossip.torch.mixer_builder import MixerBuilder
from hvd_gossip.torch.optimizer_runner import OptimizerRunner
from hvd_gossip.torch.overlap import overlap_exchanges
from hvd_gossip.torch.replacements import FixedAttributes
from hvd_gossip.torch.runners import make_way_for, register_runner
from hvd_gossip.torch.surviving_runner import SurvivingRunner
from hvd_gossip.torch.trained_parameters import parameters_of
from hvd_gossip.utils.option_checks import check_flag, check_integer
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["DistributedOptimizer"]

RUNNERS: dict[type, type[OptimizerRunner]] = {
    PairwiseMixer: AsynchronousRunner,
    SuperLearnerMixer: SuperLearnerRunner,
    SurvivingMixer: SurvivingRunner,
}
"""What runs an algorithm with a mixer of this type; all others are run by `OptimizerRunner`."""
STEP_SIZE_OPTIONS = {"d0", "reps_rel"}
"""Options of the optimizers that need no learning rate: Prodigy, D-Adaptation and DoG."""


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
    graph: str | Topology | Schedule | None = "auto",
    algorithm: str | Algorithm = "auto",
    allreduce_backend: str = "horovod",
    overlap: nn.Module | None = None,
    parts: Sequence[nn.Module] = (),
    group_size: int | str | None = None,
    fit_to_link: bool = False,
    transport: str = "auto",
) -> GossipOptimizer:
    """Make an optimizer distributed, in place: it stays the same object and an instance of its class.

    Each step applies the wrapped optimizer's own update, and then averages the parameters with those of some other
    ranks. By default, the update is scaled and the groups are sized so that the mean model follows the model that
    allreduce would train.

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
        process_set: the ranks that train together; a rank outside trains alone. MPI's allreduce stands in for
            Horovod's.
        graph: a name with options, as "ring" or "base_k:k=2", a `Topology`, or a `Schedule`. For an algorithm
            that needs a graph, "auto" is "exponential" on one node, and sends one model from each node in a step where
            there are several. `algorithm="allreduce"` has none, and warns of it.
        algorithm: "auto" is "adaptive_groups", or "dpsgd" if `graph`, `group_size` or `fit_to_link` is given. Others
            are "dpsgd:order=awc" (mix, then update), "allreduce", any name of `hvd_gossip.algorithms`, or an
            `Algorithm`. With the option `gain=true`, as in "adpsgd:gain=true", steps of optimizers such as Adam are as
            long as those of allreduce.
        allreduce_backend: what carries `algorithm="allreduce"`: "horovod", "mpi" where Horovod is not installed, "nccl"
            or "gloo".
        overlap: the model, to run averages in the background of its forward and backward passes.
        parts: modules of that model, so that after an update each waits only for its own average, when it is called.
        group_size: ranks that follow each other and hold the mean of their group, while groups gossip with groups on
            `graph`, which is one of groups then; "node" for the ranks of a node (default: no groups).
        fit_to_link: for slow links: neighbors exchange behind the computation, as much of the model as their link
            carries meanwhile. Results then depend on measured times.
        transport: what carries gossip: "mpi", "nccl" or "gloo". "auto" is MPI for parameters on CPUs, and on GPUs NCCL
            if a first exchange succeeds; `optimizer.gossip.transport` tells the choice.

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
    if process_set is not global_process_set and allreduce_backend == "horovod":
        # Horovod itself would have to know the set too.
        allreduce_backend = "mpi"
    parts = list(parts) if isinstance(parts, Iterator) else parts
    graph = AUTO if graph is None else graph
    is_unnamed = is_auto(algorithm)
    algorithm = choose_algorithm(graph, group_size, fit_to_link) if is_unnamed else algorithm

    def check() -> tuple[Algorithm, dict[int, str]]:
        check_optimizer(optimizer)
        check_transport("allreduce_backend", allreduce_backend, ALLREDUCE_BACKENDS)
        check_transport("transport", transport)
        check_hints(backward_passes_per_step, op, gradient_predivide_factor)
        check_groups(groups, num_groups)
        method = build_algorithm(algorithm)
        dtype = sent_as(compression)
        if check_flag("fit_to_link", fit_to_link):
            method = fitted_to_link(method, dtype, overlap is not None, group_size, ranks.recovery is not None)
        check_no_graph(method, graph, group_size)
        check_exchange(method, dtype, op)
        check_not_sharded(optimizer, method, ranks.size)
        check_combination(method, optimizer.param_groups, dtype, group_size)
        if method.asynchronous:
            check_closure(optimizer)
        names = parameter_names(optimizer, named_parameters)
        check_overlap(method, overlap, parts, names)
        if ranks.recovery:
            check_can_continue(method, allreduce_backend)
        return method, names

    method, names = ranks.run_collectively(check)
    if method.centralized and not is_auto(graph) and ranks.rank == 0:
        warn_user(f"got a graph with algorithm {method.name!r}, which averages over all ranks: leave graph out")
    if method.centralized and transport not in ("auto", allreduce_backend) and ranks.rank == 0:
        warn_user(f"got transport {transport} with algorithm {method.name!r}: its option is allreduce_backend")
    if not method.centralized and allreduce_backend in BACKENDS and transport != allreduce_backend and ranks.rank == 0:
        warn_user(f"got allreduce_backend {allreduce_backend} with algorithm {method.name!r}: its option is transport")
    if ranks.rank == 0:
        warn_of_short_steps(method, optimizer, ranks.size)
    if ranks.rank == 0 and ranks.size > 1 and not method.centralized and STEP_SIZE_OPTIONS & optimizer.defaults.keys():
        warn_user(
            f"{type(optimizer).__name__} estimates its step size from the gradients of one rank, which can diverge "
            "with gossip, above all on non-IID data: use algorithm='allreduce'"
        )
    dtype = sent_as(compression) or implied_compression(optimizer, method)
    is_default = is_unnamed and isinstance(method, AdaptiveGroups)
    ranks.check_all_same(
        {
            "algorithm": algorithm if isinstance(algorithm, str) else method.name,
            "whether the algorithm was named": is_default,
            "the algorithm's gain": bool(method.uses_gain),
            "allreduce_backend": allreduce_backend,
            "compression": dtype,
            "op": op,
            "group_size": group_size,
            "overlap": overlap is not None,
            "parts": len(parts),
            "fit_to_link": fit_to_link,
            "transport": transport,
            "graph 'auto'": is_auto(graph) and bool(ranks.latency),
        }
    )
    overlaps = overlap is not None
    mixers = MixerBuilder(ranks, method, graph, allreduce_backend, dtype, group_size, overlaps, transport, is_default)
    make_way_for(optimizer, ranks)
    resources = Resources(ranks)

    def create_runner() -> OptimizerRunner:
        with resources.collect():
            mixer, scale = mixers.build(), ranks.size if reduction(op) is Sum else 1
        kind = RUNNERS.get(type(mixer), OptimizerRunner)
        return kind(optimizer, method, mixer, resources, names, scale, overlaps, backward_passes_per_step, mixers)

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


def implied_compression(optimizer: torch.optim.Optimizer, method: Algorithm) -> torch.dtype | None:
    """Return the dtype of a 16-bit model that is averaged in float32, so that it sends no more bytes than it has."""
    parameters = [parameter for parameter in parameters_of(optimizer) if parameter.requires_grad]
    is_narrow_model = len({parameter.dtype for parameter in parameters}) == 1 and is_narrow(parameters[0])
    can_compress = method.capabilities.allows_compression and not method.centralized
    return parameters[0].dtype if is_narrow_model and can_compress and has_custom_step(optimizer) else None


def check_not_sharded(optimizer: torch.optim.Optimizer, method: Algorithm, size: int) -> None:
    """Check that each rank has a whole model, and updates all of it.

    Raises:
        ValueError: the parameters or the optimizer are sharded.
    """
    # Classes are recognized by name, since importing them takes long.
    for parameter in parameters_of(optimizer):
        is_dtensor = any(kind.__name__ == "DTensor" for kind in type(parameter).__mro__)
        if is_dtensor or (size > 1 and getattr(parameter, "_fsdp_flattened", False)):
            raise ValueError(
                "the parameters are sharded by FSDP or tensor parallelism, but each rank needs a whole model: give "
                "DistributedOptimizer an unsharded model"
            )
    is_zero = any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)
    if is_zero and size > 1 and not method.centralized:
        raise ValueError(
            "ZeroRedundancyOptimizer updates each shard on one rank only, which needs the mean gradient: use a plain "
            "optimizer, or algorithm='allreduce'"
        )


def check_hints(passes: int, op: ReduceOp, predivide: float) -> None:
    """Check the values of Horovod's arguments.

    Raises:
        ValueError: a value has no meaning.
    """
    check_integer("backward_passes_per_step", passes)
    if reduction(op) is not Average and predivide != 1.0:
        raise ValueError("got gradient_predivide_factor together with op=Sum: it belongs to op=Average")
    if not predivide > 0:
        raise ValueError(f"got gradient_predivide_factor = {predivide!r}, expected a positive number")


def check_groups(groups: Any, num_groups: int) -> None:
    """Check Horovod's groups of gradients, which change no result.

    Raises:
        ValueError: neither a positive number nor lists of tensors, or a tensor stands twice.
    """
    if num_groups != 0:
        warn_user("num_groups is Horovod's older word: use groups", DeprecationWarning)
        groups = num_groups if groups is None else groups
    if groups is None or (isinstance(groups, int) and groups > 0):
        return
    if not isinstance(groups, list):
        raise ValueError(f"got groups = {groups!r}: expected a positive number, or a list of lists of parameters")
    members = [member for group in groups for member in group]
    if any(not isinstance(member, Tensor) for member in members):
        raise ValueError("got groups with something else than parameters: expected a list of lists of them")
    if len({id(member) for member in members}) < len(members):
        raise ValueError("got a parameter twice in groups: expected each once")


def check_exchange(method: Algorithm, compression: torch.dtype | None, op: ReduceOp) -> None:
    """Check compression and reduction of what an algorithm exchanges: gradients or parameters.

    Raises:
        ValueError: the algorithm does not have them.
    """
    expected = (None, torch.float16) if method.centralized else (None, torch.float16, torch.bfloat16)
    if compression not in expected:
        names = ", ".join("none" if dtype is None else str(dtype).removeprefix("torch.") for dtype in expected)
        what = "gradients of allreduce" if method.centralized else "parameters"
        raise ValueError(f"got compression = {compression!r}: {what} are sent as one of {names}")
    if method.centralized:
        return
    if op is not Average:
        raise ValueError(f"got op = {op!r}: gossip averages parameters, use op=Average or algorithm='allreduce'")


def check_overlap(method: Algorithm, model: Any, parts: Any, names: Mapping[int, str]) -> None:
    """Check the model whose passes overlap exchanges, and its parts.

    Raises:
        ValueError: it is no model of the trained parameters, the parts are of another one, or the algorithm cannot
            overlap.
    """
    if isinstance(parts, nn.Module) or not isinstance(parts, Sequence):
        raise ValueError(f"got parts of type {type(parts).__name__}: expected a list of modules, as model.children()")
    if model is None and parts:
        raise ValueError("got parts without overlap: expected the model that they belong to as overlap")
    if model is None:
        return
    if not isinstance(model, nn.Module):
        raise ValueError(f"got overlap = {model!r}: expected the model whose passes overlap the exchange, or None")
    if any(not any(part is module for module in model.modules()) for part in parts):
        raise ValueError("got parts with something that is no module of the model given as overlap")
    own = {id(parameter) for parameter in model.parameters()}
    if foreign := [name for key, name in names.items() if key not in own]:
        raise ValueError(
            f"got as overlap a model without {foreign[0]!r} ({len(foreign)} of {len(names)} trained parameters): "
            "expected the model that the optimizer trains"
        )
    check_can_overlap(method, bool(parts))


def check_can_continue(method: Algorithm, allreduce_backend: str) -> None:
    """Check that ranks can train on when others die.

    Raises:
        ValueError: another allreduce than MPI's is asked for.
    """
    if method.centralized and allreduce_backend != "mpi":
        name = {"horovod": "Horovod", "nccl": "NCCL", "gloo": "Gloo"}[allreduce_backend]
        raise ValueError(
            f"got on_failure = 'continue', but {name} ends with its first rank: use allreduce_backend = 'mpi'"
        )


def check_can_overlap(method: Algorithm, parts: bool) -> None:
    """Check that exchanges can overlap the passes of a model.

    Raises:
        ValueError: those of the method take place inside `step`.
    """
    can = method.capabilities
    if not (can.overlaps_backward or can.overlaps_forward or can.averages_later):
        raise ValueError(
            f"algorithm {method.name!r} cannot overlap its exchange with the passes of a model: leave overlap out"
        )
    if parts and not can.overlaps_forward:
        raise ValueError(f"algorithm {method.name!r} does not end with an average to wait for: leave parts out")


def parameter_names(
    optimizer: torch.optim.Optimizer, named_parameters: Iterable[tuple[str, Tensor]] | None
) -> dict[int, str]:
    """Return the names of the optimizer's parameters by id, numbered by position where the user gave none.

    Raises:
        ValueError: a name stands twice, or a parameter of the optimizer has none.
    """
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    if named_parameters is None:
        return {id(p): f"parameter {index}" for index, p in enumerate(parameters)}
    pairs = list(named_parameters)
    if any(not isinstance(pair, tuple) or len(pair) != 2 for pair in pairs):
        raise ValueError("named_parameters: expected pairs of name and tensor, as model.named_parameters() gives")
    seen: set[str] = set()
    for name, _ in pairs:
        if name in seen:
            raise ValueError(f"named_parameters: the name {name!r} stands twice; names must be unique")
        seen.add(name)
    names = {id(p): name for name, p in pairs}
    if missing := sum(id(p) not in names for p in parameters):
        raise ValueError(f"named_parameters lacks {missing} of the optimizer's {len(parameters)} parameters")
    return names
