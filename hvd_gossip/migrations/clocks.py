"""The simulator's clock in stored runs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

__all__ = ["hides_a_tenth"]


def hides_a_tenth(record: Mapping[str, Any]) -> bool:
    """Return whether the clock of a record hid only a tenth of an overlapped exchange, as that of 0.7.0 did."""
    # The rule changed in the release that added this entry.
    return "inter_node_bytes_per_step" not in record
