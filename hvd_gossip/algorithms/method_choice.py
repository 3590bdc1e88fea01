"""Which method runs. The optimizer, the simulator and the driver all ask this file.

There are two defaults. A script's optimizer averages gradients, and everything else gossips. Gossip in turn averages
gradients if it has no tested rule for an optimizer, which may keep weights of its own, project them, or search along
the gradient of one rank.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from hvd_gossip.algorithms.adaptive_groups import FEW_BITS, AdaptiveGroups
from hvd_gossip.algorithms.allreduce import Allreduce, Fallback, MeanGradients
from hvd_gossip.algorithms.base import Algorithm
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.feedback.optimizer_kinds import has_tested_rule
from hvd_gossip.graphs.registry import AUTO, is_auto
from hvd_gossip.migrations.states import upgrade_counters
from hvd_gossip.mixing.dtypes import INT4

__all__ = [
    "GOSSIP",
    "PRECEDENCE",
    "Choice",
    "ConstantFeedback",
    "build_default",
    "choose_default",
    "choose_method",
    "gossip_options",
    "is_unnamed",
    "method_to_continue",
    "needs_exact_means",
    "shown_name",
]

GOSSIP = "gossip"
PRECEDENCE = (DPSGD.name, AdaptiveGroups.name, Fallback.name, MeanGradients.name)
"""If ranks would continue with different methods of a default, all of them take the first of these."""


class Choice(NamedTuple):
    """What the arguments of a run ask for.

    Attributes:
        algorithm: a spec string or an algorithm. With a default, it is the gossip that may take over.
        default: `GOSSIP` or the name of `MeanGradients` if `choose_default` has the last word, and otherwise None.
    """

    algorithm: Any
    default: str | None = None


def is_unnamed(algorithm: object) -> bool:
    """Return whether an `algorithm` argument leaves the choice to this file."""
    return is_auto(algorithm) or (isinstance(algorithm, str) and algorithm == GOSSIP)


def gossip_options(algorithm: object) -> str:
    """Return the options of a spec string such as "gossip:tolerance=0.03", or "" for any other `algorithm` argument."""
    if not isinstance(algorithm, str):
        return ""
    name, _, options = algorithm.partition(":")
    return options.strip() if name.strip() == GOSSIP else ""


def shown_name(spec: str) -> str:
    """Return what messages and tables call an algorithm. Stored files keep the spec string that gossip stands for."""
    return {AdaptiveGroups.name: GOSSIP, FEW_BITS: f"{GOSSIP} in few bits"}.get(spec, spec)


def choose_method(
    algorithm: Any = AUTO,
    graph: object = AUTO,
    group_size: object = None,
    fit_to_link: bool = False,
    overlap: bool = False,
    compression: object = AUTO,
    *,
    is_script: bool = False,
) -> Choice:
    """Return what the arguments of `DistributedOptimizer` (with `is_script`), a simulator or the driver ask for.

    Example:
        >>> choose_method(is_script=True).default, choose_method("gossip", is_script=True).default
        ('mean_gradients', 'gossip')
        >>> choose_method(graph="ring").algorithm, choose_method(compression=INT4).algorithm
        ('dpsgd', 'allreduce')
        >>> choose_method("gossip:tolerance=0.03")
        Choice(algorithm='adaptive_groups:tolerance=0.03', default='gossip')
    """
    needs_graph = not is_auto(graph) or group_size is not None or fit_to_link
    if options := gossip_options(algorithm):
        # D-PSGD would drop these options. Without a default, the table of compatibility refuses the graph instead.
        return Choice(f"{AdaptiveGroups.name}:{options}", None if needs_graph else GOSSIP)
    if not is_unnamed(algorithm):
        return Choice(algorithm)
    if needs_graph:
        return Choice(DPSGD.name)
    implies_gossip = algorithm == GOSSIP or overlap
    if compression is INT4 and not implies_gossip:
        return Choice(Allreduce.name)
    return Choice(AdaptiveGroups.name, MeanGradients.name if is_script and not implies_gossip else GOSSIP)


def choose_default(default: str, optimizer: torch.optim.Optimizer, continued: str | None = None) -> str:
    """Return the name of the method that a default stands for.

    Args:
        default: as in `Choice`.
        optimizer: the local optimizer.
        continued: the method that a graph, a loaded state or earlier steps have already determined, or None.

    Example:
        >>> parameters = [torch.nn.Parameter(torch.ones(1))]
        >>> choose_default(GOSSIP, torch.optim.Adam(parameters)), choose_default(GOSSIP, torch.optim.LBFGS(parameters))
        ('adaptive_groups', 'allreduce_fallback')
    """
    if continued:
        return continued
    if default != GOSSIP and not hasattr(optimizer, "normalizes_gradients"):
        return default
    return AdaptiveGroups.name if has_tested_rule(optimizer) else Fallback.name


def needs_exact_means(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer is L-BFGS, of which many libraries have their own class.

    It estimates the curvature from differences of gradients, which can be much smaller than the errors of 4 bits.
    """
    return any("lbfgs" in kind.__name__.lower() for kind in type(optimizer).__mro__)


def method_to_continue(default: str, state: Mapping[str, Any]) -> str | None:
    """Return the method with which a default continues a saved state, or None if the optimizer decides."""
    # D-PSGD was the default of the releases that saved no name.
    method = state.get("method", DPSGD.name)
    if not state or method == Allreduce.name or (method == MeanGradients.name and default == GOSSIP):
        return None
    if method in (Fallback.name, MeanGradients.name):
        # Frameworks save and load a state before the first step, and the script may still set `normalizes_gradients`.
        return method if upgrade_counters(state).get("step_count") else None
    # The replicas of all other methods differ, so they go on gossiping.
    return DPSGD.name if method == DPSGD.name else AdaptiveGroups.name


def build_default(name: str, compression: torch.dtype | None, gossip: Algorithm) -> Algorithm:
    """Return the method that `choose_default` has named.

    Args:
        name: the result of `choose_default`.
        compression: the format of gradients, if they are averaged.
        gossip: the algorithm of the `Choice`, which holds the user's options.
    """
    for kind in (Fallback, MeanGradients):
        if name == kind.name:
            return kind(compression)
    if name == gossip.name:
        return gossip
    method = DPSGD()
    method.built_from = name
    return method


@dataclass(frozen=True)
class ConstantFeedback:
    """What a script reads from `feedback` while gradients are averaged. It is false, because nothing is measured."""

    group_size: int
    excess_loss: float = 0.0
    gain: float = 1.0
    period: int = 1
    is_delayed: bool = False
    bits: int | None = None

    def __bool__(self) -> bool:
        return False
