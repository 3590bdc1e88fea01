"""Pairs the parameters of different ranks, and those of a stored state, by name.

Everything else goes by a parameter's position in its optimizer. But groups often come from a set, whose order differs
between processes. Such groups are sorted by name, so that a position means the same on all ranks and in the next run.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.algorithms.kept_weights import has_custom_step
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, collective_error
from hvd_gossip.compression.fingerprints import checksums

__all__ = ["UNNAMED", "check_unnamed", "in_own_order", "names_by_group", "sort_groups_that_differ"]

UNNAMED = "parameter "
"""A parameter without a name is called this, followed by its position."""

Names = Mapping[int, str]
"""The names of parameters by id."""


def names_by_group(optimizer: Optimizer, names: Names) -> list[list[str] | None]:
    """Return the names in each parameter group, or None for a group in which some parameter has none."""
    groups = [[names.get(id(parameter), UNNAMED) for parameter in group["params"]] for group in optimizer.param_groups]
    return [None if any(name.startswith(UNNAMED) for name in group) else group for group in groups]


def sort_groups_that_differ(ranks: CollectiveChecks, optimizer: Optimizer, names: Names) -> None:
    """Sort the groups whose names are not in the same order on all ranks. All ranks call this."""
    purpose = "compare the order of the parameters"
    own = names_by_group(optimizer, names)
    # A third-party optimizer may keep lists of its own in the old order.
    outline = (has_custom_step(optimizer), [group and sorted(group) for group in own])
    is_same, has_same_members = ranks.are_same([own, outline], purpose)
    if is_same or not has_same_members or has_custom_step(optimizer):
        return
    for group, has_same_order in zip(optimizer.param_groups, ranks.are_same(own, purpose), strict=True):
        if has_same_order:
            continue
        parameters = group["params"]
        order = sorted(range(len(parameters)), key=[names[id(parameter)] for parameter in parameters].__getitem__)
        for key in group.keys() & {"params", "param_names"}:
            group[key][:] = [group[key][index] for index in order]


def check_unnamed(ranks: CollectiveChecks, parameters: Sequence[Tensor], names: Names) -> None:
    """Check by their values that parameters without names have the same order on all ranks.

    Raises:
        ValueError: on every rank, if all have the same values in different orders.
    """
    if ranks.size == 1:
        return
    values = checksums(p for p in parameters if names.get(id(p), UNNAMED).startswith(UNNAMED))
    has_same_order, has_same_values = ranks.are_same([values, sorted(values)], "compare the order of the parameters")
    if has_same_values and not has_same_order:
        raise collective_error(
            "The order of the optimizer's parameters differs between ranks, as when they come from a set. Pass "
            "model.named_parameters() to DistributedOptimizer."
        )


def in_own_order(state_dict: Mapping[str, Any], own: Sequence[list[str] | None]) -> dict[str, Any] | None:
    """Return an optimizer's state for parameters with these names, or None if it was saved in their order.

    The algorithm's state is not divided by parameter, so only its counters remain.
    """
    state = state_dict.get("hvd_gossip", {})
    groups = [dict(group) for group in state_dict.get("param_groups", ())]
    is_reordered = False
    for group, saved, wanted in zip(groups, state.get("names", ()), own, strict=False):
        if not saved or not wanted or saved == wanted or sorted(saved) != sorted(wanted):
            continue
        is_reordered = True
        # torch.distributed.checkpoint has put names in place of the positions, and has paired them itself.
        if isinstance(group["params"][0], str):
            continue
        for key in group.keys() & {"params", "param_names"}:
            by_name = dict(zip(saved, group[key], strict=True))
            group[key] = [by_name[name] for name in wanted]
    if not is_reordered:
        return None
    counters = {key: state[key] for key in ("step_count", "epoch", "method") if key in state}
    return {**state_dict, "param_groups": groups, "hvd_gossip": counters}
