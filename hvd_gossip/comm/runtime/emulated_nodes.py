"""Divides a machine into several nodes, so that one machine can try the code that runs between nodes."""

from __future__ import annotations

import os

__all__ = ["VARIABLE", "emulated_node"]

VARIABLE = "HVD_GOSSIP_EMULATED_NODE_SIZE"


def emulated_node(rank: int) -> int | None:
    """Return the number of the emulated node of a rank of the job, or None if nodes are not emulated.

    Raises:
        ValueError: The variable is not a positive integer.
    """
    size = os.environ.get(VARIABLE)
    if not size:
        return None
    if not size.isdecimal() or int(size) == 0:
        raise ValueError(f"{VARIABLE} must be a positive number of ranks, but is {size!r}. Correct or unset it.")
    return rank // int(size)
