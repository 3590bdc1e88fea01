"""All ranks of this job: those that the launcher has started, and those that take the places of dead ones.

A rank that MPI starts later has an `MPI.COMM_WORLD` of its own, without the others. It joins them in a communicator in
which it has the number of the rank whose place it takes, and the launcher's variables say the same.

Source: MPI Forum, MPI: A Message-Passing Interface Standard, Version 4.1 (2023), section 11.8 (process management).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np

from hvd_gossip.comm.runtime import launcher, mpi as MPI
from hvd_gossip.comm.runtime.process import set_time_limit
from hvd_gossip.utils.logs import get_logger

if TYPE_CHECKING:
    from mpi4py.MPI import Intercomm, Intracomm

__all__ = [
    "Replacement",
    "check_communicator",
    "comm",
    "communicator_of",
    "create_group",
    "join",
    "replacement",
    "share",
    "start_missing",
    "translate",
]

logger = get_logger(__name__)

REPLACES = "HVD_GOSSIP_REPLACES"
"""The variable that tells a process whose place it takes."""
START_SECONDS, JOIN_SECONDS = 120.0, 60.0
"""Time in which new ranks must have started, and then joined the others; MPI waits without end if one of them dies."""


class Replacement(NamedTuple):
    """Ranks that have taken the places of dead ones.

    Attributes:
        ranks: what reports call them.
        size: the number of ranks since then.
        seconds: how long the others have waited for them.
    """

    ranks: list[int]
    size: int
    seconds: float


replacement: Replacement | None = None
"""The last one, on all ranks."""
_comm: Intracomm | None = None
_places: list[tuple[str, int]] = []


def comm() -> Intracomm:
    """Return the communicator of all ranks; some of them may be dead."""
    global _comm
    if _comm is None:
        # Programs that a new rank starts inherit the variable.
        if REPLACES in os.environ and MPI.Comm.Get_parent():
            set_time_limit(START_SECONDS)
            join(MPI.Comm.Get_parent(), int(os.environ[REPLACES]))
        else:
            _comm = MPI.COMM_WORLD
    return cast("Intracomm", _comm)


def share() -> None:
    """Let all ranks know of the last replacement, and where each of them is; all ranks call this at last."""
    global replacement
    launched = launcher.read_variable(launcher.LOCAL_RANK)
    facts = comm().allgather((replacement, MPI.Get_processor_name(), launched[1] if launched else 0))
    replacement = next((known for known, *_ in facts if known), None)
    _places[:] = [(host, local_rank) for _, host, local_rank in facts]
    if replacement and comm().Get_rank() == 0:
        numbers = ", ".join(map(str, replacement.ranks))
        logger.info(f"replaced ranks {numbers}; training continues with world size {replacement.size}")


def start_missing(left: Intracomm) -> Intercomm:
    """Start this program again in the place of each dead rank; all ranks that are left call this.

    Args:
        left: these ranks.

    Returns:
        The communicator with the new ranks.
    """
    set_time_limit(START_SECONDS)
    size = comm().Get_size()
    dead = sorted(set(range(size)) - set(left.allgather(comm().Get_rank())))
    programs = [program(rank, size, _places[rank][1]) for rank in dead]
    # Open MPI counts the places of dead ranks as taken.
    layout = {"PMIX_MAPBY": "slot:oversubscribe", "PMIX_BINDTO": "none"}
    infos = [MPI.Info.Create({"host": _places[rank][0], **layout}) for rank in dead]
    return left.Spawn_multiple(["env"] * len(dead), programs, [1] * len(dead), infos)


def program(rank: int, size: int, local_rank: int) -> list[str]:
    """Return the arguments of `env` that start this program with the launcher's variables of a certain rank."""
    variables = {
        **launcher.forwarded(os.environ),
        "OMPI_COMM_WORLD_RANK": rank,
        "OMPI_COMM_WORLD_SIZE": size,
        "OMPI_COMM_WORLD_LOCAL_RANK": local_rank,
        REPLACES: rank,
    }
    return [*(f"{name}={value}" for name, value in variables.items()), sys.executable, *sys.orig_argv[1:]]


def join(others: Intercomm, number: int) -> None:
    """Make old and new ranks the ranks of this job; all of them call this.

    Args:
        others: the communicator of old and new ranks.
        number: that of this rank.
    """
    global _comm
    set_time_limit(JOIN_SECONDS)
    # A rank that dies before it is connected with another one is waited for without end.
    numbers = np.zeros(others.Get_remote_size(), np.int64)
    others.Alltoall(numbers, np.zeros_like(numbers))
    _comm = cast("Intracomm", others.Merge().Split(0, number))


def translate(source: Intracomm, ranks: Sequence[int], target: Intracomm | None = None) -> list[int]:
    """Return the numbers that ranks of one communicator have in another one, by default in the whole job.

    The result is `MPI.UNDEFINED` for a rank that is not in both.
    """
    groups = source.Get_group(), (comm() if target is None else target).Get_group()
    try:
        # Open MPI crashes on a rank that does not exist.
        known = [rank for rank in ranks if rank < groups[0].Get_size()]
        numbers = dict(zip(known, groups[0].Translate_ranks(known, groups[1]), strict=True))
        return [numbers.get(rank, MPI.UNDEFINED) for rank in ranks]
    finally:
        for group in groups:
            group.Free()


def check_communicator(comm: Any) -> None:
    """Check that this is a communicator with this process in it, or None for all processes.

    Raises:
        ValueError: says which of the two.
    """
    if comm is not None and not hasattr(comm, "Dup"):
        raise ValueError(f"comm must be an mpi4py communicator or None, but got {type(comm).__name__}.")
    if comm is not None and not comm:
        raise ValueError("comm is the null communicator. Call init() only on ranks that belong to the communicator.")


def communicator_of(ranks: Sequence[int]) -> Intracomm:
    """Return a new communicator of these ranks of the job, or of this process alone if it is not one of them.

    Raises:
        ValueError: there are no such ranks.
    """
    everyone = comm()
    if not all(isinstance(rank, int) and 0 <= rank < everyone.Get_size() for rank in ranks):
        raise ValueError(f"comm must contain ranks between 0 and {everyone.Get_size() - 1}, but got {list(ranks)}.")
    if everyone.Get_rank() not in ranks:
        return cast("Intracomm", MPI.COMM_SELF.Dup())
    return create_group(everyone, ranks)


def create_group(comm: Intracomm, ranks: Sequence[int]) -> Intracomm:
    """Return a communicator of some ranks of another one; only these ranks call this."""
    group = comm.Get_group()
    members = group.Incl(list(ranks))
    try:
        return comm.Create_group(members)
    finally:
        members.Free()
        group.Free()
