"""The types of options that count something, with limits far above real jobs.

A slip such as `-n 1000000000` would otherwise fill the memory before any other check could see it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from jsonargparse.typing import restricted_number_type

__all__ = ["MAX_RUNS", "RANGES", "Epochs", "Replicas", "Runs", "Workers"]

MAX_RUNS = 10_000
RANGES: dict[type, tuple[int, int]] = {}
"""The lowest and the highest value of each type."""


def integers(name: str, lowest: int, highest: int) -> type:
    """Return a type of option for the integers in a range."""
    kind = restricted_number_type(name, int, [(">=", lowest), ("<=", highest)])
    RANGES[kind] = (lowest, highest)
    return kind


if TYPE_CHECKING:
    Replicas = int
    Epochs = int
    Runs = int
    Workers = int
else:
    Replicas = integers("Replicas", 1, 200_000)
    Epochs = integers("Epochs", 1, 1_000_000)
    Runs = integers("Runs", 1, MAX_RUNS)
    Workers = integers("Workers", 0, 1_000)
