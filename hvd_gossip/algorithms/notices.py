"""What users are told about the method: the start-up line, and warnings that depend on the optimizer."""

from __future__ import annotations

import torch

from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.base import Algorithm
from hvd_gossip.algorithms.decentlam import DecentLaM
from hvd_gossip.algorithms.drift import drives_apart, stable_momentum, tried_rounds
from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.algorithms.method_choice import Method, needs_exact_means
from hvd_gossip.algorithms.registry import GOSSIP
from hvd_gossip.algorithms.solo import Solo
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.registry import is_auto
from hvd_gossip.mixing.dtypes import INT4
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["check_drift", "describe_method", "missing_rule", "warn_of_short_steps"]


def describe_method(
    method: Method, optimizer: torch.optim.Optimizer, graph: str | None = None, spans_nodes: bool = True
) -> str:
    """Return the start-up line of a job with several replicas.

    Args:
        method: what runs.
        optimizer: the local optimizer.
        graph: the name of the graph, if the method uses one.
        spans_nodes: whether the replicas are on several nodes.
    """
    algorithm = method.algorithm
    head = f"algorithm {method.name}" + (f" on graph {graph}" if graph else "")
    clauses = [head]
    if isinstance(algorithm, MeanGradients):
        clauses.append(describe_mean(optimizer, method.compression, spans_nodes))
        if method.name.startswith(GOSSIP):
            clauses.append(describe_delay(method, optimizer))
    if algorithm.uses_gain:
        clauses.append(describe_gain(method, optimizer))
    if algorithm.corrects_momentum and optimizer_kinds.has_momentum(optimizer):
        clauses.append("averages correct the momentum")
    return "; ".join(clauses)


def describe_delay(method: Method, optimizer: torch.optim.Optimizer) -> str:
    """Return a clause that says whether gossip takes late steps."""
    if method.may_delay:
        return "the mean may arrive one step late"
    if method.wants_delay or not isinstance(method.algorithm, Gossip):
        return f"all steps block, since gossip cannot look ahead with this {type(optimizer).__name__}"
    return "all steps block"


def describe_mean(optimizer: torch.optim.Optimizer, compression: object, spans_nodes: bool) -> str:
    """Return a clause that says how the mean is taken."""
    if compression is INT4 or (is_auto(compression) and spans_nodes):
        where = "between all ranks" if compression is INT4 else "between nodes, and exactly within a node"
        text = f"averaging gradients in 4 bits {where}"
        # Many libraries have their own class for Muon.
        if "muon" in type(optimizer).__name__.lower():
            text += '; Muon amplifies quantization errors, so compression="bf16" can give a slightly lower loss'
        return text
    if is_auto(compression):
        return "averaging gradients exactly, since all ranks are on one node"
    how = "exactly" if compression is None else f"in {str(compression).removeprefix('torch.')}"
    if needs_exact_means(optimizer):
        if compression is None:
            return "averaging gradients exactly, since L-BFGS does not converge well with 4 bits"
        return f"averaging gradients {how}; L-BFGS is sensitive to rounding, so leave out the argument compression"
    return f"averaging gradients {how}"


def describe_gain(method: Method, optimizer: torch.optim.Optimizer) -> str:
    """Return a clause that says whether the updates of an optimizer are scaled."""
    name = type(optimizer).__name__
    if optimizer_kinds.normalizes(optimizer):
        return f"updates of {name} are scaled to the length that allreduce would give"
    if method.shares_clipping:
        return f"updates of {name} need no scaling, and clip_grad_norm_ applies the factor of the mean gradient"
    if optimizer_kinds.is_linear(optimizer):
        return f"updates of {name} are scaled only if gradients are clipped"
    return (
        f"updates of {name} are not scaled (if it normalizes gradients as Adam does, set "
        "optimizer.normalizes_gradients = True)"
    )


def missing_rule(optimizer: torch.optim.Optimizer) -> str | None:
    """Return an error message if it is not known how to give an optimizer allreduce's step sizes."""
    if optimizer_kinds.normalizes(optimizer) or optimizer_kinds.is_linear(optimizer):
        return None
    return (
        f"This method needs to know whether {type(optimizer).__name__} normalizes gradients, as Adam does. Set "
        "optimizer.normalizes_gradients to True or False, or use algorithm 'mean' or 'dpsgd'."
    )


def check_drift(algorithm: Algorithm, schedule: Schedule, momentum: float) -> None:
    """Check that DecentLaM converges on a schedule with this momentum, as it does on every static graph.

    Raises:
        ValueError: it diverges.
    """
    if not isinstance(algorithm, DecentLaM) or schedule.period == 1:
        return
    rounds = tried_rounds(schedule)
    if drives_apart(rounds, 1.0, momentum):
        safe = stable_momentum(rounds, 1.0, momentum) or 0.0
        raise ValueError(
            f"algorithm {algorithm.name!r} diverges on graph {schedule.name!r} with a momentum of {momentum:g}. Use a "
            f"static graph, a momentum of at most {safe:g}, or algorithm 'dpsgd:correct_momentum=true'."
        )


def warn_of_short_steps(algorithm: Algorithm, optimizer: torch.optim.Optimizer, replicas: int) -> None:
    """Warn if an optimizer needs the gain, and the user has neither asked for it nor declined it."""
    averages_models = replicas > 1 and not algorithm.centralized and not isinstance(algorithm, Solo)
    if algorithm.uses_gain is not None or not averages_models or not optimizer_kinds.normalizes(optimizer):
        return
    remedy = "set the algorithm's attribute uses_gain to True to match them, or to False"
    if algorithm.built_from:
        spec = spec_string.with_option(algorithm.built_from, gain=True)
        remedy = f"use algorithm {spec!r} to match them, or gain=false"
    warn_user(
        f"steps of {type(optimizer).__name__} are up to {replicas**0.5:.2g} times shorter with this algorithm than "
        f"with Horovod: {remedy} to silence this warning"
    )
