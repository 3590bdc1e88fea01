"""Before a loaded state is used: whether the ranks' states belong together, and how it fits other parameters.

One rule decides whose state counts. What the ranks may hold separately, each rank keeps. Where they need the same and
differ, all take that of the `leader_of` them. The exception is a complete set of replicas, which is averaged.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm
from hvd_gossip.algorithms.registry import shown_name
from hvd_gossip.algorithms.state import pack_state
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.mixing.base import Buffers, copies
from hvd_gossip.mixing.layout import Slot

__all__ = [
    "Loaded",
    "Places",
    "carry_over",
    "common_step_count",
    "leader_of",
    "mark_as_mean",
    "move_values",
    "places_of",
    "without_own_state",
]

OWN_STATE = ("algorithm", "writes", "places", "rank", "parameters_changed", "mean_gradients", "ahead")
"""The entries of a runner's state that belong to the parameters of one rank."""

Places = Mapping[int, Sequence[Any]]
"""By the position of a parameter in its optimizer, the fields of its slot as plain values that can be saved."""


class Loaded(NamedTuple):
    """What a rank has loaded before its first step.

    Attributes:
        step_count: 0 if it has loaded nothing.
        has_state: whether that includes a state of the algorithm.
        is_foreign: whether this state is another rank's, and not valid on this one.
    """

    step_count: int
    has_state: bool
    is_foreign: bool


def leader_of(steps: Sequence[int], *preferences: Sequence[int]) -> int:
    """Return the rank with the most steps. Ties go to the highest value of each preference, and then the lowest rank.

    Example:
        >>> leader_of([0, 7, 7]), leader_of([0, 7, 7], [True, False, True])
        (1, 2)
    """
    claims = list(zip(steps, *preferences, strict=True))
    return claims.index(max(claims))


def common_step_count(ranks: Sequence[Loaded], algorithm: Algorithm) -> int:
    """Return the step at which all ranks go on. Ranks that have loaded nothing follow, if that is all they lack.

    Raises:
        ValueError: on every rank, when they have loaded states of different steps, or only some have a state that the
            algorithm needs on all.
    """
    counts = [rank.step_count for rank in ranks]
    last = max(counts)
    can_follow = not any(rank.has_state for rank in ranks)
    for rank, count in enumerate(counts):
        if count != last and (count or not can_follow):
            raise collective_error(
                f"After loading, rank {counts.index(last)} is at step {last} and rank {rank} at step {count}, but "
                f"algorithm {shown_name(algorithm.name)!r} needs all ranks at the same step. "
                "Load the same checkpoint on every "
                "rank, or call hvd.broadcast_optimizer_state(optimizer) after loading."
            )
    return last


def without_own_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part of a runner's state that is valid on any rank, and for any shard."""
    return {key: value for key, value in state.items() if key not in OWN_STATE}


def mark_as_mean(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a runner's state for a checkpoint that holds the mean of all replicas in place of this one."""
    marked = dict(state)
    if "writes" in state:
        marked["writes"] = {**state["writes"], "is_of_mean": True}
    marked.pop("ahead", None)
    return marked


def places_of(positions: Sequence[int], slots: Sequence[Slot]) -> Places:
    """Return the places of the parameters with these positions."""
    pairs = zip(positions, slots, strict=True)
    return {position: [slot.buffer, slot.offset, list(slot.shape), list(slot.stride)] for position, slot in pairs}


def move_values(old: Buffers, old_places: Places, new: Buffers, new_places: Places) -> list[Tensor]:
    """Copy the values of the parameters that both layouts have into the new buffers, and return these."""
    for position in old_places.keys() & new_places.keys():
        source = Slot(*old_places[position]).view(old)
        target = Slot(*new_places[position]).view(new)
        if source.shape == target.shape:
            target.copy_(source)
    return list(new)


def carry_over(algorithm: Algorithm, packed: Any, old_places: Places, x: Buffers, places: Places) -> dict[str, Any]:
    """Return a packed state for the parameters x, in which those that are new start as in a fresh state."""
    fresh = pack_state(algorithm.init(x))
    carried = dict(packed)
    for name, values in packed.items():
        if isinstance(values, list) and values:
            # A fresh state has no pending average. That of a parameter which has not been trained is its value.
            carried[name] = move_values(values, old_places, fresh[name] or copies(x), places)
    return carried
