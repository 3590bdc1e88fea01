"""Vectors in memory that the ranks of a node share: neighbors read them directly, nothing is sent.

As with MPI's one-sided epochs, a rank *posts* its vectors and *starts* once its sources have posted theirs, and
*completes* when it has read them; before it writes its vectors again, it *waits* for those that read them. There is no
barrier, and a new graph in every round costs nothing.

The memory is a file in /dev/shm that has no name any more once all have mapped it: its pages are reserved at the
start, so that a /dev/shm that is too small is noticed there, and it lasts as long as a tensor refers to it, MPI or not.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.utils.compiled import load_library

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["Flags", "Peers", "SharedBuffers", "memory_fence", "waiter"]

FOLDER = "/dev/shm"
PAGE_BYTES = 4096
POSTED, COMPLETED, FINGERPRINT = range(3)
"""Indices of the numbers at the start of a segment."""


class Segment:
    """The memory of one rank: three numbers, and the vectors.

    Args:
        memory: mapped.
        kinds: dtype and length of each vector.
    """

    def __init__(self, memory: mmap.mmap, kinds: Sequence[tuple[torch.dtype, int]]) -> None:
        self.memory, self.flags = memory, Flags(memory, 3)
        self.vectors: list[Tensor] = []
        start = PAGE_BYTES
        for dtype, length in kinds:
            self.vectors.append(view(memory, dtype, length, start))
            start += paged_bytes(dtype, length)


def view(memory: mmap.mmap, dtype: torch.dtype, length: int, offset: int) -> Tensor:
    """Return a vector in mapped memory."""
    if not length:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.frombuffer(memory, dtype=dtype, count=length, offset=offset)


def paged_bytes(dtype: torch.dtype, length: int) -> int:
    """Return the bytes of a vector in whole pages."""
    return -(-length * dtype.itemsize // PAGE_BYTES) * PAGE_BYTES


class Peers:
    """The ranks of a node that a rank reads in a round, and those that read it.

    Args:
        segments: by rank.
        sources: ranks that are read.
        destinations: ranks that read.
    """

    def __init__(self, segments: Mapping[int, Segment], sources: Sequence[int], destinations: Sequence[int]) -> None:
        self.sources, self.destinations = sources, destinations
        self.source_flags = [segments[rank].flags for rank in sources]
        self.wait_posted = waiter(self.source_flags, POSTED)
        self.wait_completed = waiter([segments[rank].flags for rank in destinations], COMPLETED)


class SharedBuffers:
    """This rank's vectors, and sight of those of the other ranks of its node.

    All ranks of the node create them together.

    Args:
        world: the ranks.
        node: those that share this rank's memory.
        kinds: dtype and length of each vector, the same on every rank.

    Attributes:
        segments: by rank of the world, of the ranks that share this rank's memory, itself included.
        own: this rank's segment.
        nbytes: of all vectors of one rank.

    Raises:
        OSError: on every rank of the node, where /dev/shm is missing or too small.
    """

    def __init__(self, world: World, node: Intracomm, kinds: Sequence[tuple[torch.dtype, int]]) -> None:
        size = PAGE_BYTES + sum(paged_bytes(dtype, length) for dtype, length in kinds)
        ranks: list[int] = node.allgather(world.rank)
        memories = map_all(node, size)
        # Every rank maps the memory of all others of its node: any graph finds its neighbors.
        self.segments = {rank: Segment(memory, kinds) for rank, memory in zip(ranks, memories, strict=True)}
        self.own = self.segments[world.rank]
        self.nbytes = sum(length * dtype.itemsize for dtype, length in kinds)
        self._rounds = 0
        self._peers = Peers(self.segments, (), ())
        self._fence = memory_fence()

    def post_and_start(self, peers: Peers, fingerprint: int) -> None:
        """Let others read the vectors, after `wait`, and wait until the sources can be read.

        Args:
            peers: of this round.
            fingerprint: a number that tells this round's graph from others.

        Raises:
            ValueError: a source has another graph in this round.
        """
        flags = self.own.flags.values
        number = self._rounds + 1
        # The fingerprint has to be visible before the number that announces it.
        flags[FINGERPRINT] = fingerprint
        self._fence()
        flags[POSTED] = number
        self._wait_for(peers.wait_posted, peers.sources, POSTED, number)
        self._peers = peers
        for source, other in zip(peers.sources, peers.source_flags, strict=True):
            if other.values[FINGERPRINT] != fingerprint:
                raise ValueError(
                    f"rank {source} uses different edges or weights in this round than this rank, which waits for "
                    f"{stall.describe(source)}. Pass the same graph on every rank."
                )

    def complete(self) -> None:
        """Tell the sources that they have been read."""
        self._fence()
        self._rounds += 1
        self.own.flags.values[COMPLETED] = self._rounds

    def wait(self) -> None:
        """Wait until all destinations have read this rank."""
        self._wait_for(self._peers.wait_completed, self._peers.destinations, COMPLETED, self._rounds)

    def _wait_for(self, spin: Callable[[int, int], int], ranks: Sequence[int], flag: int, number: int) -> None:
        """Wait until a flag of some ranks has reached a number. Most are there within the microseconds of the spin."""
        start = time.perf_counter()
        reached = spin(number, stall.spins())
        stall.current_context().waited += time.perf_counter() - start
        if reached == len(ranks):
            return
        for rank in ranks:
            flags = self.segments[rank].flags.values
            stall.wait(lambda flags=flags: flags[flag] >= number or self._advance_mpi(), rank)  # type: ignore[misc]
        self._fence()

    def _advance_mpi(self) -> bool:
        """Let nonblocking collectives advance, because the missing rank may be waiting for one. Return False."""
        MPI.COMM_SELF.Iprobe()
        return False


def map_all(node: Intracomm, size: int) -> list[mmap.mmap]:
    """Return the memory of every rank of the node, in the order of the node, each of `size` bytes.

    Raises:
        OSError: on every rank of the node, when one of them cannot have it.
    """
    own = reserve(size)
    try:
        files: list[tuple[str, str]] = node.allgather(own)
        memories, error = [], next((error for _, error in files if error), "")
        if not error:
            try:
                memories = [map_file(path, size) for path, _ in files]
            except OSError as failure:
                error = str(failure)
        failures = [failure for failure in node.allgather(error) if failure]
    finally:
        # Nothing may stay behind when another rank dies meanwhile.
        if own[0]:
            Path(own[0]).unlink(missing_ok=True)
    if failures:
        raise OSError(failures[0])
    return memories


def reserve(size: int) -> tuple[str, str]:
    """Create a file whose pages are reserved; return its path, and the error that prevented it."""
    path = ""
    try:
        file, path = tempfile.mkstemp(prefix=f"hvd_gossip-{os.getpid()}-", dir=FOLDER)
        try:
            # A sparse file would end the process with a bus error when /dev/shm fills up later.
            os.posix_fallocate(file, 0, size)
        finally:
            os.close(file)
    except OSError as error:
        return path, f"{FOLDER} cannot provide {size:,} bytes per rank: {error}"
    return path, ""


def map_file(path: str, size: int) -> mmap.mmap:
    """Return the file of any rank as memory.

    Raises:
        OSError: the file is missing, too small, a link, or of another user.
    """
    file = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    try:
        # Where containers have a /dev/shm each, another user may have put a file of this name into ours.
        if os.fstat(file).st_uid != os.geteuid():
            raise PermissionError(f"{path} belongs to another user")
        return mmap.mmap(file, size)
    finally:
        os.close(file)


@lru_cache(maxsize=1)
def library() -> ctypes.CDLL | None:
    """Return the compiled functions of `flags.c`, or None where there are none."""
    functions = load_library("hvd_gossip.comm.transport._flags")
    if functions is None:
        return None
    functions.wait_for_flags.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int64, ctypes.c_int]
    functions.wait_for_flags.restype = ctypes.c_size_t
    return functions


class Flags:
    """The counters of one rank.

    Args:
        memory: shared, and writable.
        count: how many there are at its start.

    Attributes:
        values: int64 of shape [count].
        address: of the first one.
    """

    def __init__(self, memory: Any, count: int) -> None:
        self.values = np.frombuffer(memory, np.int64, count)
        self.address = self.values.ctypes.data


def memory_fence() -> Callable[[], object]:
    """Return a function over which no load or store of its thread moves, on processors of any kind."""
    if functions := library():
        return functions.memory_fence
    lock = threading.Lock()

    def fence() -> None:
        # Taking a lock twice orders what comes before the first time and after the second.
        for _ in range(2):
            with lock:
                pass

    return fence


def waiter(flags: Sequence[Flags], index: int) -> Callable[[int, int], int]:
    """Return a function `wait(number, looks)` that waits a short time until one flag of each rank has reached a number.

    It yields the core between two looks, and returns how many flags have reached the number: all, or fewer after so
    many looks. The compiled function holds no lock of the interpreter meanwhile.

    Args:
        flags: of the ranks.
        index: which of their flags.

    Example:
        >>> flags = [Flags(bytearray((3).to_bytes(8, "little")), 1), Flags(bytearray((2).to_bytes(8, "little")), 1)]
        >>> wait = waiter(flags, 0)
        >>> wait(2, 10), wait(3, 10)
        (2, 1)
    """
    count = len(flags)
    if functions := library():
        addresses = (ctypes.c_void_p * count)(*[flag.address + 8 * index for flag in flags])
        return partial(functions.wait_for_flags, addresses, count)
    fence = memory_fence()

    def wait(number: int, looks: int) -> int:
        reached = 0
        for look in range(looks + 1):
            while reached < count and flags[reached].values[index] >= number:
                reached += 1
            if reached == count or look == looks:
                break
            os.sched_yield()
        fence()
        return reached

    return wait
