"""Checks the arguments of `DistributedOptimizer` on all ranks, and turns them into one description of the method."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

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
from hvd_gossip.comm.mixers.allreduce import ALLREDUCE_BACKENDS
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.choice import check_transport
from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.graphs.registry import AUTO, is_auto
from hvd_gossip.mixing.wide_parameters import is_narrow
from hvd_gossip.torch.collective_ops.reduce_op import Average, ReduceOp, reduction
from hvd_gossip.torch.compression import sent_as
from hvd_gossip.torch.engine.pairing import UNNAMED, sort_groups_that_differ
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.gossip_optimizer import needs_closure
from hvd_gossip.torch.sharded.mesh import Sharding
from hvd_gossip.utils.option_checks import check_flag, check_integer
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["Arguments", "Plan", "agree_on"]

STEP_SIZE_OPTIONS = {"d0", "reps_rel"}
"""Options of the optimizers that need no learning rate: Prodigy, D-Adaptation and DoG."""


class Arguments(NamedTuple):
    """The arguments of `DistributedOptimizer`, which describes them. They have not been checked yet."""

    compression: Any
    passes: int
    op: ReduceOp
    predivide: float
    num_groups: int
    groups: Any
    is_subset: bool
    graph: str | Topology | Schedule
    algorithm: str | Algorithm
    allreduce_backend: str
    overlap: nn.Module | None
    parts: Sequence[nn.Module]
    group_size: int | str | None
    fit_to_link: bool
    transport: str


class Plan(NamedTuple):
    """What follows from the arguments. `names` has the parameters' names by id, and `dtype` is that of messages."""

    request: Request
    options: Options
    method: Method
    names: dict[int, str]
    dtype: torch.dtype | None


def agree_on(
    given: Arguments,
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[tuple[str, Tensor]] | None,
    ranks: World,
    sharding: Sharding | None,
) -> Plan:
    """Check the arguments, and that all ranks have passed the same ones.

    Raises:
        ValueError: On every rank, if an argument is invalid, or two arguments cannot be combined.
    """
    peers = sharding.peers if sharding else ranks

    def check() -> tuple[Request, Options, dict[int, str]]:
        options = options_of(given, optimizer, ranks, sharding)
        request = Request(
            given.algorithm,
            has_graph=options.graph or given.group_size is not None,
            fit_to_link=given.fit_to_link,
            overlap=options.overlap,
            compression=AUTO if is_auto(given.compression) else options.compression,
            is_script=True,
            spans_nodes=peers.spans_nodes,
        )
        method = choose_method(request, optimizer)
        names = parameter_names(optimizer, named_parameters)
        check_overlap(given.overlap, given.parts, names)
        check_options(*first_steps(request, method, options))
        return request, options, names

    request, options, names = ranks.run_collectively(check)
    sort_groups_that_differ(ranks, optimizer, names)
    method = choose_method(request, optimizer)
    if ranks.rank == 0:
        for message in option_warnings(*first_steps(request, method, options)):
            warn_user(message)
        warn_of_short_steps(method.algorithm, optimizer, peers.size)
    # The method depends on `normalizes_gradients`, which the ranks compare in the first step.
    named = choose_method(request._replace(is_script=False, spans_nodes=False)).algorithm
    # An open request may turn to a graph later. The mean has a format of its own.
    dtype = options.compression or implied_compression(optimizer, DPSGD() if request.is_open else named)
    ranks.check_all_same(
        {
            "algorithm": given.algorithm if isinstance(given.algorithm, str) else named.name,
            "whether a graph was named": request.has_graph,
            "the algorithm's gain": bool(named.uses_gain),
            "the algorithm's momentum correction": named.corrects_momentum,
            "allreduce_backend": allreduce_backend_of(method.algorithm, options),
            "compression": dtype,
            "whether compression is 'auto'": is_auto(given.compression) and isinstance(named, MeanGradients),
            "op": given.op,
            "group_size": given.group_size,
            "overlap": options.overlap,
            "parts": len(given.parts),
            "fit_to_link": given.fit_to_link,
            "transport": given.transport,
            "graph 'auto'": is_auto(given.graph) and bool(ranks.latency),
        }
    )
    return Plan(request, options, method, names, dtype)


def options_of(given: Arguments, optimizer: torch.optim.Optimizer, ranks: World, sharding: Sharding | None) -> Options:
    """Check each argument by itself, and return what decides whether they can be combined."""
    check_transport("allreduce_backend", given.allreduce_backend, ALLREDUCE_BACKENDS)
    check_transport("transport", given.transport)
    check_integer("backward_passes_per_step", given.passes)
    if not given.predivide > 0:
        raise ValueError(f"gradient_predivide_factor must be a positive number, but got {given.predivide!r}.")
    check_groups(given.groups, given.num_groups)
    replicas = sharding.peers.size if sharding else ranks.size
    return Options(
        graph=is_named(given.graph),
        group_size=given.group_size,
        compression=None if is_auto(given.compression) else sent_as(given.compression),
        overlap=given.overlap is not None,
        parts=bool(given.parts),
        fit_to_link=check_flag("fit_to_link", given.fit_to_link),
        on_failure=ranks.recovery is not None,
        transport=given.transport,
        allreduce_backend=given.allreduce_backend,
        sums=reduction(given.op) is not Average,
        predivides=given.predivide != 1.0,
        momentum=momentum_of(optimizer.param_groups),
        process_set=given.is_subset,
        is_sharded=sharding is not None,
        optimizer_name=type(optimizer).__name__,
        is_custom_optimizer=has_custom_step(optimizer),
        needs_closure=needs_closure(optimizer),
        is_zero_redundancy=ranks.size > 1 and is_zero_redundancy(optimizer),
        estimates_step_size=replicas > 1 and not STEP_SIZE_OPTIONS.isdisjoint(getattr(optimizer, "defaults", ())),
        lacks_momentum=not has_momentum(optimizer),
    )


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
