"""Which method runs. `choose_method` decides, and the optimizer, the simulator, the driver and DBench read the result.

The manual's table "Which method runs" states the rule.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from hvd_gossip.algorithms.allreduce import Allreduce, MeanGradients
from hvd_gossip.algorithms.base import Algorithm
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.algorithms.look_ahead import can_look_ahead
from hvd_gossip.algorithms.registry import GOSSIP, GOSSIP_ON_GRAPH, MEAN, algorithm as build_algorithm
from hvd_gossip.algorithms.streaming import Streaming
from hvd_gossip.graphs.registry import AUTO, is_auto
from hvd_gossip.mixing.dtypes import INT4

__all__ = [
    "PRECEDENCE",
    "UNCORRECTED",
    "WITH_EQUAL_REPLICAS",
    "Method",
    "Request",
    "choose_method",
    "graph_spec",
    "method_to_continue",
    "needs_exact_means",
    "stored_name",
]

UNCORRECTED = "dpsgd:gain=true"
"""Gossip on a graph without the momentum correction, which `fit_to_link` cannot apply."""
WITH_EQUAL_REPLICAS = (Allreduce.name, MeanGradients.name)
"""The stored names of the methods whose replicas are equal after each step."""
PRECEDENCE = (DPSGD.name, UNCORRECTED, GOSSIP_ON_GRAPH, GOSSIP, MeanGradients.name)
"""What a loaded state can ask for. If the states of ranks differ, all of them take the first of these."""


class Request(NamedTuple):
    """What the user has asked for, and where.

    Attributes:
        algorithm: a spec string or an `Algorithm`.
        has_graph: whether a graph or a group size is given.
        fit_to_link: whether that option is set.
        overlap: likewise.
        compression: "auto", a dtype, or None for exact exchanges.
        is_script: whether the request comes from `DistributedOptimizer`.
        is_simulated: whether all replicas run in one process.
        spans_nodes: whether the replicas are on several nodes.
    """

    algorithm: Any = AUTO
    has_graph: bool = False
    fit_to_link: bool = False
    overlap: bool = False
    compression: Any = AUTO
    is_script: bool = False
    is_simulated: bool = False
    spans_nodes: bool = False

    @property
    def is_gossip(self) -> bool:
        """Whether the algorithm is "gossip", with or without options."""
        return isinstance(self.algorithm, str) and self.algorithm.partition(":")[0].strip() == GOSSIP

    @property
    def implies_mean(self) -> bool:
        """Whether an open request averages gradients, unless the optimizer or a loaded state asks for gossip."""
        return self.is_script and not (self.is_gossip or self.overlap)

    @property
    def is_open(self) -> bool:
        """Whether the optimizer, a loaded state or `set_graph` can still decide which algorithm runs."""
        if self.has_graph or self.fit_to_link:
            return False
        return self.is_gossip or (is_auto(self.algorithm) and (self.compression is not INT4 or self.overlap))

    @property
    def follows_state(self) -> bool:
        """Whether a loaded state can change the method."""
        return self.is_open or (self.has_graph and is_auto(self.algorithm) and not self.fit_to_link)


@dataclass(frozen=True)
class Method:
    """What runs. Methods that are equal take the same steps.

    Attributes:
        name: what the user has typed, or for "auto" what it has become.
        spec: the spec string that a run folder stores. It leaves nothing to choose.
        algorithm: the algorithm of that spec string.
        compression: the format of the exchange: a dtype or None. With "auto", the mean takes 4 bits between nodes.
        wants_delay: whether gossip without a graph is asked for late steps, by its option `delay` or by default.
        may_delay: whether it can also take them with this optimizer.
        has_feedback: whether the replicas are measured for the gain.
        shares_clipping: whether each replica keeps its own gradient, but all clip by the factor of their mean.
        fills_gradients: whether a parameter that only other replicas have used gets a gradient of zeros, because the
            momentum correction gives this replica a part of their momentum.
    """

    name: str
    spec: str
    algorithm: Algorithm = field(compare=False)
    compression: Any
    wants_delay: bool
    may_delay: bool
    has_feedback: bool
    shares_clipping: bool
    fills_gradients: bool


def choose_method(
    request: Request, optimizer: torch.optim.Optimizer | None = None, continued: str | None = None
) -> Method:
    """Return the method for some arguments, an optimizer and a loaded state.

    Args:
        request: the arguments.
        optimizer: the local optimizer, or None for one that gossip has a rule for.
        continued: what earlier steps have run: the spec string of a run folder, or one of `PRECEDENCE`.

    Raises:
        ValueError: the algorithm's name or one of its options is invalid.

    Example:
        >>> choose_method(Request(is_script=True)).spec, choose_method(Request(spans_nodes=True)).spec
        ('mean', 'gossip')
        >>> choose_method(Request(has_graph=True)).spec, choose_method(Request("dpsgd", has_graph=True)).spec
        ('dpsgd:gain=true,correct_momentum=auto', 'dpsgd')
    """
    spec = choose_spec(request, optimizer, continued)
    compression = None if is_auto(request.compression) else request.compression
    algorithm = build_algorithm(spec)
    if not isinstance(spec, str):
        spec = algorithm.built_from or algorithm.name
    if algorithm.centralized and compression is INT4 and not isinstance(algorithm, MeanGradients):
        algorithm = MeanGradients()
    if isinstance(algorithm, MeanGradients):
        compression = gradient_format(request, optimizer, algorithm)
        algorithm = copy.copy(algorithm)
        algorithm.compression = None if is_auto(compression) else compression
    if request.fit_to_link:
        algorithm = Streaming(algorithm)
    name = request.algorithm if isinstance(request.algorithm, str) else spec
    if is_auto(name) and type(algorithm) is MeanGradients:
        name = MEAN
    elif is_auto(name):
        name = GOSSIP if spec == graph_spec(request) else spec

    wants_delay = isinstance(algorithm, Gossip) and asks_for_delay(request, algorithm, compression)
    is_linear = optimizer is not None and optimizer_kinds.is_linear(optimizer)
    normalizes = optimizer is not None and optimizer_kinds.normalizes(optimizer)
    has_momentum = optimizer is not None and optimizer_kinds.has_momentum(optimizer)
    uses_gain = bool(algorithm.uses_gain) and not algorithm.centralized
    can = algorithm.capabilities
    steps_together = can.averages_every_step or algorithm.streams
    return Method(
        name=name,
        spec=spec,
        algorithm=algorithm,
        compression=compression,
        wants_delay=wants_delay,
        may_delay=wants_delay and (optimizer is None or can_look_ahead(optimizer)),
        has_feedback=uses_gain and (normalizes or (is_linear and not steps_together)),
        shares_clipping=isinstance(algorithm, Gossip) or (uses_gain and is_linear and steps_together),
        fills_gradients=algorithm.corrects_momentum and can.averages_every_step and has_momentum,
    )


def asks_for_delay(request: Request, algorithm: Gossip, compression: Any) -> bool:
    """Return the option `delay` of gossip, or its default."""
    if algorithm.delay is not None:
        return algorithm.delay
    return request.spans_nodes and (request.overlap or is_auto(compression) or compression is INT4)


def choose_spec(request: Request, optimizer: torch.optim.Optimizer | None, continued: str | None) -> str | Algorithm:
    """Return the algorithm of a request."""
    typed = request.algorithm
    if not (is_auto(typed) or request.is_gossip):
        return typed
    options = typed.partition(":")[2].strip()
    gossip = f"{GOSSIP}:{options}" if options else GOSSIP
    if continued in (DPSGD.name, UNCORRECTED) and not request.is_gossip:
        return continued
    if request.has_graph or request.fit_to_link or (request.is_open and continued == GOSSIP_ON_GRAPH):
        if options and not request.is_open:
            # The options would have no effect on a graph, so the table of compatibility refuses it.
            return gossip
        return graph_spec(request)
    if not request.is_open:
        return Allreduce.name

    if continued is None and request.implies_mean and not hasattr(optimizer, "normalizes_gradients"):
        continued = MeanGradients.name
    is_unknown = optimizer is not None and not optimizer_kinds.steps_once(optimizer)
    return MEAN if continued == MeanGradients.name or is_unknown else gossip


def graph_spec(request: Request) -> str:
    """Return the spec string of gossip on a graph."""
    return UNCORRECTED if request.fit_to_link else GOSSIP_ON_GRAPH


def gradient_format(request: Request, optimizer: torch.optim.Optimizer | None, algorithm: MeanGradients) -> Any:
    """Return the compression of the mean."""
    compression = request.compression
    if is_auto(compression) and request.is_simulated:
        # Gossip is the default of a simulation, which should match the default of ranks on one node.
        is_exact = (isinstance(algorithm, Gossip) or request.is_open) and not request.spans_nodes
        return None if is_exact else INT4
    has_four_bits = is_auto(compression) or compression is INT4
    return None if has_four_bits and optimizer is not None and needs_exact_means(optimizer) else compression


def needs_exact_means(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer is L-BFGS, of which many libraries have their own class.

    It estimates the curvature from differences of gradients, which can be much smaller than the errors of 4 bits.
    """
    return any("lbfgs" in kind.__name__.lower() for kind in type(optimizer).__mro__)


def stored_name(algorithm: Algorithm) -> str:
    """Return the name under which a state records its algorithm."""
    if algorithm.name != DPSGD.name or not algorithm.uses_gain:
        return algorithm.name
    return GOSSIP_ON_GRAPH if algorithm.corrects_momentum else UNCORRECTED


def method_to_continue(request: Request, state: Mapping[str, Any]) -> str | None:
    """Return the entry of `PRECEDENCE` that a saved state asks for, or None if the optimizer decides."""
    method = state.get("method", Allreduce.name)
    if method == Allreduce.name or (method == MeanGradients.name and not request.implies_mean):
        return None
    if method == MeanGradients.name:
        # Frameworks save and load a state before the first step, and the script may still set `normalizes_gradients`.
        return method if state.get("step_count") else None
    if method == DPSGD.name and not request.is_gossip:
        # With a graph, the arguments have already chosen the step sizes.
        return method if request.is_open else None
    if method == GOSSIP_ON_GRAPH or (method == UNCORRECTED and not request.is_gossip):
        return method
    # The replicas of all other methods differ, so they go on gossiping.
    return GOSSIP
