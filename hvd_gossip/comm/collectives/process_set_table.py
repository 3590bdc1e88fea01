"""The process sets that can be used now."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack
from typing import TYPE_CHECKING, cast

from hvd_gossip.comm.collectives.coordinator import Coordinator, InterruptibleChecks
from hvd_gossip.comm.collectives.global_set import prepare_global_set
from hvd_gossip.comm.collectives.operation import CollectiveError
from hvd_gossip.comm.collectives.process_set import ProcessSet, check_included, global_process_set, ranks_of
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.communicators import check_communicator
from hvd_gossip.comm.runtime.progress_thread import is_allowed
from hvd_gossip.comm.runtime.world import World

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["add_process_set", "add_process_sets", "coordinator_of", "remove_process_set"]

_sets: dict[int, tuple[ProcessSet, Coordinator | None]] = {}
_ids = 0


def coordinator_of(process_set: ProcessSet) -> Coordinator:
    """Return what carries out the operations of a set.

    Raises:
        HorovodInternalError: not initialized; it is a ValueError too.
        ValueError: no usable set, or one without this rank.
    """
    try:
        world.current()
    except ValueError as error:
        raise CollectiveError(str(error)) from None
    if not isinstance(process_set, ProcessSet):
        raise ValueError(f"got process_set of type {type(process_set).__name__}: expected what add_process_set returns")
    if process_set is global_process_set:
        return prepare_global_set()
    if process_set.process_set_id not in _sets:
        world.current()
        raise ValueError(
            f"{process_set} is not usable: call add_process_set on all ranks, again after hvd.shutdown(), and not "
            "remove_process_set"
        )
    check_included(process_set)
    coordinator = _sets[process_set.process_set_id][1]
    assert coordinator
    return coordinator


def add_process_set(process_set: ProcessSet | Iterable[int]) -> ProcessSet:
    """Make a set of ranks usable; all ranks call this, also those that are not in it.

    Args:
        process_set: the set, or its ranks. Of a set that is a communicator only its ranks call this.

    Returns:
        The set, for the argument `process_set` of collective operations.

    Raises:
        ValueError: on every rank, for ranks that do not exist or differ between ranks, or a set that there is already.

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
        raise ValueError("process sets do not go on without a dead rank: use them with on_failure='abort'")
    added = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    comm = duplicate(added, ranks) if added.ranks is None else split(added, ranks)
    _ids += 1
    added.process_set_id = _ids
    name = f"process set {added.ranks}"
    _sets[_ids] = added, Coordinator(InterruptibleChecks(comm, name), is_allowed()) if comm else None
    ranks.register_cleanup(lambda: free(added))
    return added


def add_process_sets(process_sets: Iterable[ProcessSet | Iterable[int]]) -> None:
    """Make all these sets usable, or none of them if one is refused; those that are usable stay so.

    Raises:
        ValueError: as for `add_process_set`, or this is no list.
    """
    if isinstance(process_sets, str) or not isinstance(process_sets, Iterable):
        raise ValueError(f"got process_sets = {process_sets}: expected a list of ProcessSet, or 'dynamic'")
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
        raise ValueError(f"got rank {odd[0]} in a process set: expected 0 to {ranks.size - 1}")
    if len(set(numbers)) < len(numbers):
        raise ValueError(f"got ranks {numbers} in a process set: name each rank once")
    others = [list(range(ranks.size)), *(other.ranks for other, _ in _sets.values())]
    if process_set.process_set_id is not None or numbers in others:
        raise ValueError(f"there is a process set of ranks {numbers} already: use it, or remove it first")


def remove_process_set(process_set: ProcessSet) -> bool:
    """Make a set of ranks unusable; all ranks call this. Return whether it was usable, and is not that of all ranks."""
    if process_set.process_set_id not in _sets:
        return False
    world.current().barrier("remove a process set")
    free(process_set)
    return True


def free(process_set: ProcessSet) -> None:
    """Give back what a set needs; calling it again does nothing."""
    if process_set.process_set_id in _sets:
        coordinator = _sets.pop(process_set.process_set_id)[1]
        process_set.process_set_id = None
        if coordinator is not None:
            coordinator.free()
