"""The processes that share a run: the ranks of a job, or one process alone."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from hvd_gossip.comm.runtime.world import World

__all__ = ["ProcessGroup", "SingleProcess", "from_first"]


class SingleProcess:
    """What a run needs of a `World`, for one process and without MPI."""

    rank, size = 0, 1
    local_size = 1

    def allgather(self, value: Any) -> list[Any]:
        """Return the value, as the only one."""
        return [value]

    def gather(self, value: Any, root: int = 0) -> list[Any]:
        """Return the value, as the only one."""
        return [value]

    def bcast(self, value: Any, root: int = 0) -> Any:
        """Return the value."""
        return value

    def run_collectively(self, action: Callable[[], Any]) -> Any:
        """Run the action, and return its value."""
        return action()

    warn_on_rank_0 = run_collectively

    def maxima_of_last(self, values: Sequence[int]) -> list[int]:
        """Return the values at once, where ranks learn those of the last call."""
        return list(values)

    def allreduce_sum(self, numbers: Sequence[int], purpose: str) -> list[int]:
        """Return the numbers."""
        return list(numbers)

    def raise_collectively(self, error: str | None) -> None:
        """Raise a ValueError with this message, if there is one."""
        if error is not None:
            raise ValueError(error)

    def barrier(self) -> None:
        """Do nothing: there is nobody to wait for."""


type ProcessGroup = World | SingleProcess


def from_first(group: ProcessGroup, action: Callable[[], Any]) -> Any:
    """Return the value of an action of process 0 on all processes; if that one dies, the next one does it again."""
    while (result := group.bcast(group.run_collectively(lambda: None if group.rank else [action()]))) is None:
        pass
    return result[0]
