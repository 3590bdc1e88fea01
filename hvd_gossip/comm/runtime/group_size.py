"""The size of the groups of `group_size`, and of the machines of hierarchical operations."""

from __future__ import annotations

from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World

__all__ = ["check_group_size", "ranks_of_node"]


def check_group_size(world: World, requested: int | str) -> int:
    """Return the group size that a user means: a number, or "node" for the ranks of a node.

    Raises:
        ValueError: on every rank, when groups do not come out even.
    """
    size = ranks_of_node(world) if requested == "node" else requested
    wrong = isinstance(size, bool) or not isinstance(size, int) or size < 1 or world.size % size
    expected = f"'node' or a divisor of the number of ranks ({world.size})"
    world.raise_collectively(f"group_size must be {expected}, but got {size!r}." if wrong else None)
    world.check_same("group_size", size)
    return int(size)


def ranks_of_node(world: World, option: str = "group_size") -> int:
    """Return the number of ranks that every node has.

    Raises:
        ValueError: on every rank, when nodes have different numbers of ranks, or ranks that do not follow each other.
    """
    nodes = world.nodes()
    size = nodes.count(0)
    if nodes != [rank // size * size for rank in range(world.size)] or world.size % size:
        raise collective_error(
            "Grouping by node requires the same number of consecutive ranks on every node. Map ranks by slot, or pass "
            f"a number as {option}."
        )
    return size
