"""Names and settings of BlueFog and Horovod that do not exist here, each with what to write instead."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection
from functools import wraps
from itertools import chain
from typing import NoReturn, ParamSpec, TypeVar

from hvd_gossip.utils.user_warning import warn_user

__all__ = ["MACHINE_WEIGHTS", "RANK_WEIGHTS", "FixedAttributes", "refuse_name", "refuses_keywords", "warn_of_variables"]

P = ParamSpec("P")
T = TypeVar("T")

NAMES = {
    r"\w*associated_p|DistributedPushSumOptimizer": "write DistributedOptimizer(optimizer, algorithm='push_sum')",
    r"win_\w+|get_win_version|get_current_created_window_names|unified_mpi_window_model_supported": (
        "there are no windows; write DistributedOptimizer(optimizer, algorithm='adpsgd') for parameters, and "
        "neighbor_allreduce_nonblocking(tensor, name=name) on every rank for other tensors"
    ),
    "DistributedPullGetOptimizer": "write DistributedOptimizer(optimizer, algorithm='adpsgd')",
    "hierarchical_neighbor_allreduce_nonblocking": "write hierarchical_neighbor_allreduce(tensor)",
    "allreduce_parameters": "write merge(model)",
    "Exponential(Two)?Graph": "write set_topology('exponential')",
    "SymmetricExponentialGraph": "write set_topology('symmetric_exponential')",
    "RingGraph": "write set_topology('ring')",
    "StarGraph": "write set_topology('star')",
    "FullyConnectedGraph": "write set_topology('complete')",
    "MeshGrid2DGraph": "write set_topology(networkx.grid_2d_graph(rows, columns), is_weighted=True)",
    r"Get\w*Dynamic\w*Ranks": "write optimizer.set_graph('one_peer_exponential') once, and set no weights",
    "IsTopologyEquivalent": "write (first.matrix() != second.matrix()).nnz == 0",
    "IsRegularGraph": "write networkx.is_regular(load_topology().to_networkx())",
    r"timeline_\w+": "write `with torch.profiler.record_function(name):`",
    "suspend|resume|[gs]et_skip_negotiate_stage|check_extension": "it is not needed, leave the call out",
    "functions|mpi_lib_v2|topology_util": "take its functions from hvd_gossip.torch itself",
}
"""By patterns of names; the first that fits counts."""
KEYWORDS = {
    "is_hierarchical_local": "leave it out; for the ranks of one machine write process_set=add_process_set(ranks)",
    "neighbor_weights": "write src_weights",
    "send_neighbors": "write dst_weights",
}
VARIABLES = {
    "HOROVOD_TIMELINE": "call hvd.start_timeline(path)",
    "BLUEFOG_TIMELINE": "call hvd.start_timeline(path)",
    "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS": "set HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS",
}
"""Those from which a user expects more than speed."""
RANK_WEIGHTS = ("src_weights", "neighbor_weights"), ("dst_weights", "send_neighbors")
MACHINE_WEIGHTS = ("src_machine_weights", "neighbor_machine_weights"), ("dst_machine_weights", "send_neighbor_machines")
"""Attributes of BlueFog's optimizers for sources and destinations, each under its newer and its older word."""
ATTRIBUTES = {
    **dict.fromkeys(
        chain(("self_weight", "communication_type"), *RANK_WEIGHTS, *MACHINE_WEIGHTS),
        "call optimizer.set_graph(graph), or make it by DistributedAdaptThenCombineOptimizer(optimizer, model, "
        "communication_type)",
    ),
    "op": "write DistributedOptimizer(optimizer, op=...)",
    "process_set": "write DistributedOptimizer(optimizer, process_set=...)",
    "_compression": "write DistributedOptimizer(optimizer, compression=...)",
    "_num_steps_per_communication": "give num_steps_per_communication when it is made",
}
"""Those that the optimizers of BlueFog and Horovod read in each step."""


class FixedAttributes:
    """A check before each step that the script has set none of `ATTRIBUTES` on an optimizer that does not read it.

    Args:
        optimizer: with the values that stay; its own class may have a use for one of the names.
        but: the attributes that are read.
    """

    def __init__(self, optimizer: object, but: Collection[str] = ()) -> None:
        self._values = {name: vars(optimizer).get(name) for name in ATTRIBUTES if name not in but}

    def __call__(self, optimizer: object) -> None:
        attributes = vars(optimizer)
        for name, value in self._values.items():
            if attributes.get(name) is not value:
                raise ValueError(
                    f"optimizer.{name} has been set, which this optimizer does not read: {ATTRIBUTES[name]}"
                )


def refuse_name(name: str) -> NoReturn:
    """Raise the error for a name that `hvd_gossip.torch` lacks.

    Raises:
        AttributeError: always.
    """
    advice = next((f": {advice}" for pattern, advice in NAMES.items() if re.fullmatch(pattern, name)), "")
    raise AttributeError(f"module 'hvd_gossip.torch' has no attribute {name!r}{advice}")


def refuses_keywords(function: Callable[P, T]) -> Callable[P, T]:
    """Let a function name the replacement in its TypeError for one of `KEYWORDS`."""

    @wraps(function)
    def checked(*arguments: P.args, **options: P.kwargs) -> T:
        for keyword in options:
            if keyword in KEYWORDS:
                raise TypeError(f"{function.__name__}() has no argument {keyword}: {KEYWORDS[keyword]}")
        return function(*arguments, **options)

    return checked


def warn_of_variables() -> None:
    """Warn of environment variables that have no effect here; they are no error, for Horovod may run beside."""
    for name, advice in VARIABLES.items():
        if os.environ.get(name, "") not in ("", "0"):
            warn_user(f"{name} is set, which hvd_gossip does not read: {advice}")
