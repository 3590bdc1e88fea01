"""The keys that earlier releases gave to the `state_dict()` of a distributed optimizer and of the simulator."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

__all__ = ["upgrade_counters", "upgrade_fields"]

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
"""Those of DiLoCo and NoLoCo, before they had sizes."""


def upgrade_counters(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a runner with today's keys."""
    return {COUNTERS.get(key, key): value for key, value in state.items()}


def upgrade_fields(packed: Any, fields: Collection[str]) -> Any:
    """Return the stored state of an algorithm under the fields that it has today; anything else as it is.

    The expected fields decide, because the state of a user's algorithm may use the old words as its own.
    """
    if isinstance(packed, dict):
        if packed.keys() == OUTER_FIELDS and set(fields) == {*OUTER_FIELDS, "sizes"}:
            return {**packed, "sizes": []}
        for names in FIELDS.values():
            renamed = {names.get(key, key): value for key, value in packed.items()}
            if renamed.keys() == set(fields):
                return renamed
    return packed
