"""Names and settings of BlueFog and Horovod that do not exist here, each with what to write instead."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection
from functools import wraps
from itertools import chain
from typing import NoReturn

from hvd_gossip.utils.user_warning import warn_user

__all__ = ["MACHINE_WEIGHTS", "RANK_WEIGHTS", "FixedAttributes", "refuse_name", "refuses_keywords", "warn_of_variables"]


NAMES = {
    r"\w*associated_p|DistributedPushSumOptimizer": "use DistributedOptimizer(optimizer, algorithm='push_sum')",
    r"win_\w+|get_win_version|get_current_created_window_names|unified_mpi_window_model_supported": (
        "windows are not supported; use DistributedOptimizer(optimizer, algorithm='adpsgd') for parameters, and "
        "neighbor_allreduce_nonblocking(tensor, name=name) on every rank for other tensors"
    ),
    "DistributedPullGetOptimizer": "use DistributedOptimizer(optimizer, algorithm='adpsgd')",
    "hierarchical_neighbor_allreduce_nonblocking": "use hierarchical_neighbor_allreduce(tensor)",
    "allreduce_parameters": "use merge(model)",
    "Exponential(Two)?Graph": "use set_topology('exponential')",
    "SymmetricExponentialGraph": "use set_topology('symmetric_exponential')",
    "RingGraph": "use set_topology('ring')",
    "StarGraph": "use set_topology('star')",
    "FullyConnectedGraph": "use set_topology('complete')",
    "MeshGrid2DGraph": "use set_topology(networkx.grid_2d_graph(rows, columns), is_weighted=True)",
    r"Get\w*Dynamic\w*Ranks": "use optimizer.set_graph('one_peer_exponential') once, and set no weights",
    "IsTopologyEquivalent": "use (first.matrix() != second.matrix()).nnz == 0",
    "IsRegularGraph": "use networkx.is_regular(load_topology().to_networkx())",
    r"timeline_\w+": "use `with torch.profiler.record_function(name):`",
    "suspend|resume|[gs]et_skip_negotiate_stage|check_extension": "it is not needed, so remove the call",
    "functions|mpi_lib_v2|topology_util": "import its functions directly from hvd_gossip.torch",
}
"""By patterns of names; the first that fits counts."""
KEYWORDS = {
    "is_hierarchical_local": "remove it; for the ranks of one machine, pass process_set=add_process_set(ranks)",
    "neighbor_weights": "use src_weights",
    "send_neighbors": "use dst_weights",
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
        "call optimizer.set_graph(graph), or create the optimizer with DistributedAdaptThenCombineOptimizer(optimizer, "
        "model, communication_type)",
    ),
    "op": "use DistributedOptimizer(optimizer, op=...)",
    "process_set": "use DistributedOptimizer(optimizer, process_set=...)",
    "_compression": "use DistributedOptimizer(optimizer, compression=...)",
    "_num_steps_per_communication": "pass num_steps_per_communication when you create the optimizer",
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
                    f"Setting optimizer.{name} has no effect on this optimizer. Instead, {ATTRIBUTES[name]}."
                )


def refuse_name(name: str) -> NoReturn:
    """Raise the error for a name that `hvd_gossip.torch` lacks.

    Raises:
        AttributeError: always.
    """
    advice = next((f": {advice}" for pattern, advice in NAMES.items() if re.fullmatch(pattern, name)), "")
    raise AttributeError(f"module 'hvd_gossip.torch' has no attribute {name!r}{advice}")


def refuses_keywords[**P, T](function: Callable[P, T]) -> Callable[P, T]:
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
            warn_user(f"{name} is set, but hvd_gossip ignores it. Instead, {advice}.")
