"""The states that earlier releases saved of a distributed optimizer, a rank and the simulator."""

from __future__ import annotations

import copy
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

__all__ = [
    "has_narrow_layout",
    "regroup_optimizer",
    "stack_optimizer_states",
    "unnamed_parameters",
    "unstack_optimizers",
    "upgrade_counters",
    "upgrade_exchanges",
    "upgrade_feedback",
    "upgrade_fields",
    "upgrade_gossip",
    "upgrade_gossip_of_rank",
    "upgrade_norms",
]

COUNTERS = {"round": "step_count"}
FIELDS = {
    "adaptive_period": {"since": "steps_since_average", "total": "ratio_sum", "seen": "ratio_count"},
    "choco": {"heard": "neighbor_average"},
    "dasgd": {"average": "pending_average"},
    "dsgd_ac": {"largest": "max_rate"},
    "gradient_tracking": {"before": "last_gradient"},
    "push_diging": {"tracked": "tracking", "pushed": "pushing"},
    "push_sum": {"arriving": "in_flight"},
}
"""Old and new fields of the `State` in each module of `hvd_gossip.algorithms`."""
OUTER_FIELDS = {"outer", "momentum", "pending_average"}
"""Those of DiLoCo and NoLoCo, apart from those of their 4-bit format."""
SCALARS = ("step", "mu_product", "eta", "mu")
"""Entries of optimizers that depend only on the step, although they have the shape of a scalar parameter."""


def upgrade_counters(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a runner with today's keys."""
    renamed = {COUNTERS.get(key, key): value for key, value in state.items()}
    if renamed.get("method") == "dpsgd:gain=true" and renamed.get("algorithm"):
        # Up to 0.7.0, the name left out the momentum correction, which is the only part with a state of its own.
        renamed["method"] += ",correct_momentum=auto"
    if renamed.get("method") == "allreduce_fallback":
        # Up to 0.7.0, gossip had its own name for the mean that it took with optimizers that it did not know.
        renamed["method"] = "mean_gradients"
    # D-PSGD was the default of the releases that saved no method.
    return {"method": "dpsgd", **renamed} if state else {}


def upgrade_feedback(feedback: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a feedback loop with today's keys, and without those that only adaptive groups have used."""

    def without(entries: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
        return {name: value for name, value in entries.items() if name not in names}

    # Up to 0.7.0 the gain had no cap, and pending measurements lacked the loss.
    state = {"gain_cap": {"value": math.inf, "progress": math.inf}, "squares": None, **feedback}
    state["loop"] = without(state["loop"], ("peak_rates", "excess_sum", "group_steps", "delayed_steps", "bits_sum"))
    of_groups = ("level", "run", "reports_jumps")
    state["pending"] = [without(entry, of_groups) for entry in state["pending"] if not entry.get("reports_jumps")]
    if (partial := state["partial"]) and partial["measurement"]:
        state["partial"] = {**partial, "measurement": without(partial["measurement"], of_groups)}
    return without(state, ("controller", "anchor", "source"))


def upgrade_gossip(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the simulator's state of late steps in format 2.

    Format 1 has measured the loss instead of its predicted decrease. The loss bounds that decrease, so it stands in for
    the measurements that are under way.
    """
    if state["format"] > 1:
        return dict(state)
    delays = dict(state["delays"])
    loss = delays.pop("loss")
    return {**state, "format": 2, "delays": delays, "decrease": loss, "usual_norm": 0.0}


def upgrade_gossip_of_rank(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a runner with late steps in format 2. Format 1 has deferred any calls of clipping."""
    if "gossip" not in state or state["gossip"]["format"] > 1:
        return dict(state)
    added = upgrade_gossip(state["gossip"])
    upgraded = {**state, "gossip": {"format": added.pop("format"), "delays": added.pop("delays")}}
    if own := dict(state.get("ahead") or {}):
        whole_calls = (rest[:2] for positions, *rest in own.pop("clip_calls") if positions is None)
        upgraded["ahead"] = own | added | {"clip_call": next(whole_calls, None), "leader": [0, []]}
    return upgraded


def upgrade_exchanges(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of simulated exchanges with today's keys. Those without "saved_bytes" could not compress."""
    return {"saved_bytes": 0, "_inter_node_bytes": 0, **state}


def upgrade_norms(arrays: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Return the arrays of a file of norms with today's keys. The first files had no norms after averaging."""
    return {"averaged": np.full_like(arrays["parameters"], math.nan), **arrays}


def unstack_optimizers(saved: list[dict[str, Any]], n: int, dimensions: list[int]) -> list[dict[str, Any]]:
    """Return a state for each of n simulated replicas. Earlier releases stacked optimizers in spite of hooks.

    Args:
        saved: The states of elementwise optimizers.
        n: The number of replicas.
        dimensions: The number of dimensions of each plain parameter, in the optimizer's order.
    """
    keys = [key for group in saved[0]["param_groups"] for key in group["params"]]
    lengths = [
        len(value)
        for key, plain in zip(keys, dimensions, strict=False)
        for value in saved[0]["state"].get(key, {}).values()
        if getattr(value, "ndim", 0) > plain
    ]
    if len(saved) == n and not lengths:
        return saved
    # SGD without momentum has no tensors, so any block will do.
    rows = max(lengths, default=n)
    states = []
    for index in range(n):
        block = saved[index // rows]
        entries = {key: row_of(values, index % rows) for key, values in block["state"].items()}
        states.append({**block, "state": entries})
    return states


def stack_optimizer_states(saved: Sequence[dict[str, Any]], optimizer: Optimizer) -> dict[str, Any]:
    """Return the state of a stacked optimizer, given that of each of its replicas' own optimizers.

    Earlier releases gave each replica an optimizer for models that `vmap` computes today.

    Raises:
        ValueError: the replicas have taken different numbers of steps, which one optimizer cannot continue.
    """
    keys = [key for group in saved[0]["param_groups"] for key in group["params"]]
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    shapes = {key: parameter.shape[1:] for key, parameter in zip(keys, parameters, strict=False)}
    error = ValueError("the saved replicas have taken different steps. Create the Simulator with uneven=True.")
    if any(own["state"].keys() != saved[0]["state"].keys() for own in saved):
        raise error
    state = {key: dict(entries) for key, entries in saved[0]["state"].items()}
    for key, entries in state.items():
        for name, first in entries.items():
            values = [own["state"][key][name] for own in saved]
            if not isinstance(first, Tensor):
                continue
            is_inexact = first.is_floating_point() or first.is_complex()
            has_shape = first.layout == torch.strided and first.shape == shapes.get(key, first.shape)
            if name not in SCALARS and is_inexact and has_shape:
                entries[name] = torch.stack(values)
            elif not all(torch.equal(value, first) for value in values[1:]):
                raise error
    return {**saved[0], "state": state}


def row_of(entries: Mapping[str, Any], row: int) -> dict[str, Any]:
    """Return a copy of one replica's part of a stacked parameter's state. Scalars count for all replicas."""
    return {
        name: value[row].clone() if getattr(value, "ndim", 0) else copy.deepcopy(value)
        for name, value in entries.items()
    }


def regroup_optimizer(state: dict[str, Any], numbers: list[list[int]]) -> dict[str, Any]:
    """Return a simulated optimizer's state with the groups of parameters that its function forms today.

    Earlier releases passed stacked parameters, so a function that sets vectors apart found none.
    """
    groups = state["param_groups"]
    lengths = [len(group["params"]) for group in groups]
    expected = list(map(len, numbers))
    if lengths == expected or len(lengths) != len(expected) or not max(lengths) == sum(lengths) == sum(expected):
        return state
    return {**state, "param_groups": [{**group, "params": own} for group, own in zip(groups, numbers, strict=True)]}


def has_narrow_layout(state: Mapping[str, Any]) -> bool:
    """Return whether a runner's state is from the time when 16-bit parameters were averaged without float32 copies."""
    return bool(state.get("algorithm")) and "copies" not in state


def unnamed_parameters(saved: Mapping[str, Any], recorded: list[str] | None) -> dict[str, Any] | None:
    """Return the shapes of a rank's parameters by name, which checkpoint formats 1 and 2 do not tell from buffers.

    Args:
        saved: The rank's model and optimizer states.
        recorded: The parameter names that the run recorded elsewhere, if any.
    """
    count = sum(len(group["params"]) for group in saved["optimizer"]["param_groups"])
    statistics = ("running_mean", "running_var", "num_batches_tracked")
    names = recorded or [name for name in saved["model"] if not name.endswith(statistics)]
    if len(names) != count or not set(names) <= saved["model"].keys():
        return None
    return {name: saved["model"][name].shape for name in names}


def upgrade_fields(packed: Any, fields: Collection[str]) -> Any:
    """Return the stored state of an algorithm under the fields that it has today; anything else as it is.

    The expected fields decide, because the state of a user's algorithm may use the old words as its own.
    """
    if isinstance(packed, dict):
        if packed.keys() - {"sizes"} == OUTER_FIELDS and set(fields) == {*OUTER_FIELDS, "scales"}:
            # The sizes belong to the format of differences that 0.7.0 had. The next average measures the scales.
            return {**{name: packed[name] for name in OUTER_FIELDS}, "scales": []}
        for names in FIELDS.values():
            renamed = {names.get(key, key): value for key, value in packed.items()}
            if renamed.keys() == set(fields):
                return renamed
    return packed
