"""Sets of ranks that do collective operations together, under Horovod's names, and what each needs while usable."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from numbers import Integral
from typing import TYPE_CHECKING, Any, cast

from hvd_gossip.comm.collectives import timeline
from hvd_gossip.comm.collectives.coordinator import Coordinator, InterruptibleChecks
from hvd_gossip.comm.collectives.joined_steps import prepare_requests
from hvd_gossip.comm.collectives.operation import CollectiveError
from hvd_gossip.comm.runtime import mpi as MPI, world
from hvd_gossip.comm.runtime.collective_checks import digest
from hvd_gossip.comm.runtime.communicators import Communicators, finish_sweeps
from hvd_gossip.comm.runtime.job import check_communicator, create_group
from hvd_gossip.comm.runtime.progress_thread import is_allowed
from hvd_gossip.comm.runtime.world import World

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = [
    "ProcessSet",
    "add_process_set",
    "add_process_sets",
    "coordinator_of",
    "global_process_set",
    "place_of",
    "prepare_global_set",
    "remove_process_set",
    "world_of",
]


class ProcessSet:
    """A subset of ranks that run collective operations together.

    Register the set with `add_process_set` or `init` before you use it.

    Args:
        ranks_or_comm: A list of ranks, or an mpi4py communicator.

    Attributes:
        process_set_id: The ID of the set, identical on all ranks, or None if the set is not registered.
        ranks: The sorted ranks, or None if the set was created from a communicator and is not registered yet.
        mpi_comm: The communicator, or None.

    Raises:
        ValueError: If the argument is neither a list of ranks nor a communicator.

    Example:
        >>> ProcessSet([2, 0]).ranks
        [0, 2]
    """

    def __init__(self, ranks_or_comm: Any) -> None:
        self.process_set_id: int | None = None
        self.ranks: list[int] | None = None
        self.mpi_comm: Any = None
        if hasattr(ranks_or_comm, "Dup"):
            self.mpi_comm = ranks_or_comm
            return
        ranks: list[Any] = list(ranks_or_comm) if isinstance(ranks_or_comm, Iterable) else [None]
        if not all(isinstance(rank, int) for rank in ranks):
            raise ValueError(
                f"ProcessSet expects a list of ranks or an mpi4py communicator, but got {ranks_or_comm!r}."
            )
        self.ranks = sorted(ranks)

    def size(self) -> int | None:
        """Return the number of ranks in the set, or None if the set is not registered."""
        return None if self.process_set_id is None else len(ranks_of(self))

    def rank(self) -> int | None:
        """Return the index of this rank within the set, or None if the set is not registered.

        Raises:
            ValueError: If this rank is not in the set.
        """
        if self.process_set_id is None:
            return None
        check_included(self)
        return ranks_of(self).index(world.current().rank)

    def included(self) -> bool | None:
        """Return whether this rank is in the set, or None if its ranks are not known yet."""
        return None if self.ranks is None else world.current().rank in ranks_of(self)

    def __str__(self) -> str:
        return f"ProcessSet(process_set_id={self.process_set_id}, ranks={self.ranks}, mpi_comm={self.mpi_comm})"


@dataclass
class Added:
    """What this rank holds of a usable set.

    Attributes:
        process_set: the set.
        coordinator: carries out its operations; None on a rank outside of it.
        communicators: owns the communicator of the coordinator; None on a rank outside of the set.
        world: in which its ranks train, once they do.
    """

    process_set: ProcessSet
    coordinator: Coordinator | None = None
    communicators: Communicators | None = None
    world: World | None = None


global_process_set = ProcessSet([])
"""All ranks."""
global_process_set.process_set_id = 0

_global: tuple[World, Coordinator] | None = None
_sets: dict[int, Added] = {}
_ids = 0


def ranks_of(process_set: ProcessSet) -> Sequence[int]:
    """Return the ranks of a usable set."""
    return range(world.current().size) if process_set is global_process_set else cast("list[int]", process_set.ranks)


def check_included(process_set: ProcessSet) -> None:
    """Check that this rank is in a set.

    Raises:
        ValueError: it is not.
    """
    if (rank := world.current().rank) not in ranks_of(process_set):
        raise ValueError(
            f"rank {rank} is not in the process set of ranks {list(ranks_of(process_set))}. Only members of the set "
            "may make this call."
        )


def place_of(name: str, rank: Any, process_set: ProcessSet) -> int:
    """Return the place in a set of a rank that is given by its number among all ranks.

    Raises:
        ValueError: it is no rank of the set.
    """
    numbers = ranks_of(process_set)
    if isinstance(rank, bool) or not isinstance(rank, Integral) or rank not in numbers:
        expected = f"between 0 and {len(numbers) - 1}" if isinstance(numbers, range) else f"one of {numbers}"
        raise ValueError(f"{name} must be {expected}, but got {rank!r}.")
    return numbers.index(int(rank))


def coordinator_of(process_set: ProcessSet) -> Coordinator:
    """Return what carries out the operations of a set.

    Raises:
        HorovodInternalError: not initialized; it is a ValueError too.
        ValueError: no usable set, or one without this rank.
    """
    MPI.check_not_forked()
    try:
        world.current()
    except ValueError as error:
        raise CollectiveError(str(error)) from None
    if not isinstance(process_set, ProcessSet):
        raise ValueError(
            f"process_set must be a ProcessSet returned by add_process_set, but got {type(process_set).__name__}."
        )
    if process_set is global_process_set:
        return prepare_global_set()
    if process_set.process_set_id not in _sets:
        raise ValueError(
            f"{process_set} is not registered. Call add_process_set on all ranks, and again after hvd.shutdown() or "
            "remove_process_set."
        )
    check_included(process_set)
    coordinator = _sets[process_set.process_set_id].coordinator
    assert coordinator
    return coordinator


def world_of(process_set: ProcessSet) -> World:
    """Return the ranks of a set, on a communicator of their own; on a rank outside of the set, that rank alone.

    Only the ranks of the set have to call this.

    Raises:
        ValueError: this is no usable set.
    """
    if process_set is global_process_set:
        return world.current()
    if not isinstance(process_set, ProcessSet) or process_set.process_set_id not in _sets:
        raise ValueError(
            f"process_set must be a ProcessSet returned by add_process_set, but got {process_set}. Alternatively, pass "
            "init(comm) a communicator of the ranks that train together."
        )
    added = _sets[process_set.process_set_id]
    if added.world is None:
        ranks, numbers = world.current(), ranks_of(process_set)
        comm = create_group(ranks.comm, numbers if ranks.rank in numbers else [ranks.rank])
        added.world = World(comm)
        comm.Free()
        ranks.register_cleanup(added.world.close)
    return added.world


def prepare_global_set() -> Coordinator:
    """Return what carries out the operations of all ranks; they create it together, the first time."""
    global _global
    ranks = world.current()
    if _global is None or _global[0] is not ranks:
        if ranks.recovery is None:
            checks = InterruptibleChecks(ranks.duplicate(), ranks.name and ranks.unique_name("operations"))
            coordinator = Coordinator(checks, is_allowed())
        else:
            # Ranks that go on without a dead one do so in the main thread, and on their own communicator.
            coordinator = Coordinator(ranks, has_thread=False)
        prepare_requests(ranks, coordinator)
        _global = ranks, coordinator
        global_process_set.ranks = list(range(ranks.size))
        ranks.register_cleanup(timeline.stop)
        ranks.register_cleanup(free_global_set)
    return _global[1]


def free_global_set() -> None:
    """Give back what the set of all ranks needs."""
    global _global
    if _global is not None:
        coordinator, _global = _global[1], None
        coordinator.free()


def add_process_set(process_set: ProcessSet | Iterable[int]) -> ProcessSet:
    """Register a process set. All ranks must call this function, including those outside the set.

    Args:
        process_set: A `ProcessSet` or a list of ranks. If the set was created from a communicator, only its members
            call this function.

    Returns:
        The registered set, which collective operations accept as `process_set`.

    Raises:
        ValueError: On every rank, if a rank does not exist, the ranks pass different sets, the set already exists, or
            fault tolerance is enabled.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> nobody = hvd.add_process_set([])
        >>> nobody.included(), hvd.remove_process_set(nobody)
        (False, True)
    """
    global _ids
    ranks = world.current()
    if ranks.recovery is not None:
        # This is a rule of the compatibility table, which would see the set only when an optimizer is given it.
        raise ValueError("`process_set` cannot be combined with `on_failure`. Remove one of them.")
    added = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    comm = duplicate(added, ranks) if added.ranks is None else split(added, ranks)
    _ids += 1
    added.process_set_id = _ids
    if comm:
        coordinator = Coordinator(InterruptibleChecks(comm, f"process set {digest(added.ranks)}"), is_allowed())
        _sets[_ids] = Added(added, coordinator, Communicators(comm))
    else:
        _sets[_ids] = Added(added)
    ranks.register_cleanup(lambda: free(added))
    return added


def add_process_sets(process_sets: Iterable[ProcessSet | Iterable[int]]) -> None:
    """Make all these sets usable, or none of them if one is refused; those that are usable stay so.

    Raises:
        ValueError: as for `add_process_set`, or this is no list.
    """
    if isinstance(process_sets, str) or not isinstance(process_sets, Iterable):
        raise ValueError(f"process_sets must be a list of ProcessSet objects or 'dynamic', but got {process_sets}.")
    with ExitStack() as undo:
        for process_set in [other for other in process_sets if getattr(other, "process_set_id", None) is None]:
            undo.callback(free, add_process_set(process_set))
        undo.pop_all()


def duplicate(process_set: ProcessSet, ranks: World) -> Intracomm:
    """Find the ranks of a set that is a communicator, and return a duplicate of it."""
    check_communicator(process_set.mpi_comm)
    process_set.ranks = sorted(process_set.mpi_comm.allgather(ranks.rank))
    return process_set.mpi_comm.Dup()


def split(process_set: ProcessSet, ranks: World) -> Intracomm | None:
    """Return a communicator of the ranks of a set, once all ranks ask for the same; None on other ranks."""
    ranks.run_collectively(lambda: check_ranks(process_set, ranks))
    ranks.check_same("the process set", process_set.ranks)
    is_member = ranks.rank in ranks_of(process_set)
    comm = cast("Intracomm", ranks.comm.Split(int(is_member), ranks.rank))
    if is_member:
        return comm
    comm.Free()
    return None


def check_ranks(process_set: ProcessSet, ranks: World) -> None:
    """Check that the ranks of a set exist, and that there is no such set yet.

    Raises:
        ValueError: says what is wrong.
    """
    numbers = ranks_of(process_set)
    if odd := [rank for rank in numbers if not 0 <= rank < ranks.size]:
        raise ValueError(f"The ranks of a process set must be between 0 and {ranks.size - 1}, but got {odd[0]}.")
    if len(set(numbers)) < len(numbers):
        raise ValueError(f"A process set must list each rank only once, but got {numbers}.")
    others = [list(range(ranks.size)), *(other.process_set.ranks for other in _sets.values())]
    if process_set.process_set_id is not None or numbers in others:
        raise ValueError(f"A process set of ranks {numbers} already exists. Use it, or remove it first.")


def remove_process_set(process_set: ProcessSet) -> bool:
    """Remove a process set. All ranks must call this function.

    Returns:
        True if the set was removed, and False if it was not registered or is the global process set.
    """
    if process_set.process_set_id not in _sets:
        return False
    world.current().barrier("remove a process set")
    free(process_set)
    finish_sweeps()
    return True


def free(process_set: ProcessSet) -> None:
    """Give back what a set needs; calling it again does nothing."""
    if process_set.process_set_id in _sets:
        added = _sets.pop(process_set.process_set_id)
        process_set.process_set_id = None
        if added.coordinator and added.communicators:
            added.coordinator.free()
            added.communicators.close()
