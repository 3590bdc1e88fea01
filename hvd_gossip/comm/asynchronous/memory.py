"""Parameters of learners that average in pairs: locks, and two vectors between which the newest values move.

The first vector holds x as the last update has left it, which also tells what a script has written since. The first
exchange of a slice after an update writes to the second vector, and marks the slice as moved.
"""

from __future__ import annotations

import ctypes
import mmap
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.transport.shared_memory import PAGE_BYTES, map_all, paged_bytes, view
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.writes import WriteDetector
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.compiled import load_library

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

__all__ = ["SLICE_BYTES", "Kinds", "Learner", "PairwiseParameters", "SlicedBuffer", "Stamp", "library", "map_learners"]

SLICE_BYTES = 59_904
"""An exchange locks the parameters for as long as it takes to average so many bytes, which are some microseconds.

Open MPI sends as many at once over TCP; 64 divides them, so that slices of any dtype are aligned."""
REPLACED, EXCHANGES, EVENT, STEP, POSITION = 1, 2, 3, 4, 5
"""Indices of the numbers at the start of a learner's memory; `pairwise.c` tells what they are."""
MEETING = 0xFFFF_FFFF
"""These bits of a position count steps since all ranks have last met; where all are set, it is their next meeting."""

Kinds = Sequence[tuple[torch.dtype, int]]
"""Dtype and length of each buffer."""


@lru_cache(maxsize=1)
def library() -> Any:
    """Return the compiled functions of `pairwise.c`, or None where there are none."""
    functions = load_library("hvd_gossip.comm.asynchronous._pairwise")
    if functions is None:
        return None
    functions.fetch_and_add.restype = ctypes.c_int64
    return functions


def slice_count(dtype: torch.dtype, length: int) -> int:
    """Return the number of slices of a buffer."""
    return -(-length * dtype.itemsize // SLICE_BYTES)


def segment_bytes(kinds: Kinds, has_momentum: bool) -> int:
    """Return the bytes of a learner's memory: locks, marks of moved slices, and the vectors of each buffer."""
    marks = sum(slice_count(*kind) for kind in kinds)
    vectors = 3 if has_momentum else 2
    return PAGE_BYTES + paged_bytes(torch.uint8, marks) + sum(vectors * paged_bytes(*kind) for kind in kinds)


class SlicedBuffer(NamedTuple):
    """One buffer of a learner.

    Attributes:
        pair: x as the owner has left it, and what exchanges have made of it.
        moved: a mark for each slice: 1 where the newest values are in the second vector.
        momentum: the vector z of A²CiD², or None.
    """

    pair: tuple[Tensor, Tensor]
    moved: np.ndarray
    momentum: Tensor | None

    @property
    def slice_length(self) -> int:
        """Values in a slice."""
        return SLICE_BYTES // self.pair[0].itemsize

    def values(self, slices: slice) -> slice:
        """Return the place of the values of some slices, given by their numbers."""
        return slice(slices.start * self.slice_length, min(slices.stop * self.slice_length, len(self.pair[0])))

    def gather(self, slices: slice) -> None:
        """Copy what has not moved of these slices to the second vector."""
        marks = self.moved[slices]
        for start, end in runs_of_zeros(marks):
            place = self.values(slice(slices.start + start, slices.start + end))
            self.pair[1][place] = self.pair[0][place]
        marks[:] = 1


class Stamp(NamedTuple):
    """How far the script of a learner has come, in numbers that grow alike on all ranks.

    Attributes:
        position: now.
        replaced: when it last replaced parameters; 0 for never.
    """

    position: int
    replaced: int

    def is_behind(self, other: Stamp) -> bool:
        """Return whether this learner has yet to reach the place where the other one has replaced parameters."""
        return self.position <= other.replaced != self.replaced


class Learner:
    """The memory of one learner, its own or that of another one on the node.

    Args:
        memory: mapped, of `segment_bytes(kinds, has_momentum)`.
        kinds: of the buffers.
        has_momentum: whether each buffer has a momentum.

    Attributes:
        address: of the locks, for the compiled functions.
        buffers: in the order of `kinds`.
    """

    def __init__(self, memory: mmap.mmap, kinds: Kinds, has_momentum: bool = False) -> None:
        self._numbers = np.frombuffer(memory, np.int64, 8)
        self.address = ctypes.c_void_p(self._numbers.ctypes.data)
        counts = [slice_count(*kind) for kind in kinds]
        marks = np.frombuffer(memory, np.uint8, sum(counts), PAGE_BYTES)
        start, first = PAGE_BYTES + paged_bytes(torch.uint8, len(marks)), 0
        self.buffers: list[SlicedBuffer] = []
        for (dtype, length), count in zip(kinds, counts, strict=True):
            size = paged_bytes(dtype, length)
            vectors = [view(memory, dtype, length, start + k * size) for k in range(3 if has_momentum else 2)]
            momentum = vectors[2] if has_momentum else None
            self.buffers.append(SlicedBuffer((vectors[0], vectors[1]), marks[first : first + count], momentum))
            start, first = start + len(vectors) * size, first + count
        # Without compiled functions no other process reaches this memory, and locks between threads are enough.
        self._hold, self._lock = threading.Lock(), threading.Lock()

    def initialize(self) -> None:
        """Create the locks; the owner does it once, before others use them."""
        if (functions := library()) and functions.initialize(self.address):
            raise OSError("This system does not support process-shared mutexes.")

    @property
    def stamp(self) -> Stamp:
        """How far the owner has come."""
        return Stamp(int(self._numbers[POSITION]), int(self._numbers[REPLACED]))

    def advance(self, has_met: bool = False) -> None:
        """Count a step of the owner, or a meeting of all ranks, from which they count their steps anew."""
        position = self._numbers[POSITION]
        self._numbers[POSITION] = (position | MEETING if has_met else position) + 1

    def mark_replaced(self, meets: bool = False) -> None:
        """Tell that the owner, who has locked its values, replaces them; exchanges under way change them no more."""
        self._numbers[REPLACED] = self._numbers[POSITION] | (MEETING if meets else 0)

    @property
    def exchanges(self) -> int:
        """In how many exchanges this learner took part."""
        return int(self._numbers[EXCHANGES])

    def count_exchange(self) -> None:
        """Count an exchange, in the hands of whoever holds the learner."""
        self._numbers[EXCHANGES] += 1

    def try_hold(self) -> bool:
        """Hold the learner for an exchange, and return True; return False if another exchange holds it."""
        if functions := library():
            return bool(functions.try_hold(self.address))
        return self._hold.acquire(blocking=False)

    def release(self) -> None:
        """Let go of the learner; the thread that holds it does so."""
        if library():
            library().release(self.address)
        else:
            self._hold.release()

    @contextmanager
    def locked(self, is_owner: bool = False) -> Iterator[None]:
        """Let nobody else change or read the newest values inside; the owner comes before exchanges."""
        functions = library()
        if functions is None:
            with self._lock:
                yield
            return
        (functions.lock_owner if is_owner else functions.lock_x)(self.address)
        try:
            yield
        finally:
            functions.unlock_x(self.address)

    def copy_moved(self, x: Sequence[Tensor]) -> None:
        """Write the slices that have moved, which are locked, into x."""
        for own, buffer in zip(x, self.buffers, strict=True):
            if buffer.moved.all():
                own.copy_(buffer.pair[1])
            elif buffer.moved.any():
                for run in runs_of_zeros(1 - buffer.moved):
                    place = buffer.values(slice(*run))
                    own[place] = buffer.pair[1][place]

    def adopt(self) -> None:
        """Make the first vector the newest values, whatever exchanges have made of the second."""
        for buffer in self.buffers:
            buffer.moved[:] = 0

    def newest(self, index: int, slices: slice) -> Tensor:
        """Return the newest values of some slices of a buffer, which are locked; what is written to them counts."""
        buffer = self.buffers[index]
        buffer.gather(slices)
        return buffer.pair[1][buffer.values(slices)]

    def take_steps(self) -> float:
        """Return the time since the last call, here or in another process, in steps of the owner."""
        now = time.monotonic_ns()
        last, self._numbers[EVENT] = int(self._numbers[EVENT]), now
        return (now - last) / int(self._numbers[STEP]) if last and self._numbers[STEP] else 0.0

    def set_step_seconds(self, seconds: float) -> None:
        """Tell how long a step of the owner takes."""
        self._numbers[STEP] = round(1e9 * seconds)


def runs_of_zeros(marks: np.ndarray) -> list[tuple[int, int]]:
    """Return beginning and end of each run of zeros.

    Example:
        >>> runs_of_zeros(np.array([0, 0, 1, 0], dtype=np.uint8))
        [(0, 2), (3, 4)]
    """
    edges = np.flatnonzero(np.diff(np.concatenate([[1], marks != 0, [1]]).astype(np.int8)))
    return list(zip(edges[::2].tolist(), edges[1::2].tolist(), strict=True))


def map_learners(node: Intracomm | None, kinds: Kinds, has_momentum: bool = False) -> list[Learner]:
    """Return the memory of the learners of a node, in the order of the communicator; without one, only this one's.

    Raises:
        OSError: on every rank of the node, where /dev/shm is missing or too small.
    """
    size = segment_bytes(kinds, has_momentum)
    memories = [mmap.mmap(-1, size)] if node is None else map_all(node, size)
    learners = [Learner(memory, kinds, has_momentum) for memory in memories]
    learners[0 if node is None else node.Get_rank()].initialize()
    if node is not None:
        node.Barrier()
    return learners


class PairwiseParameters:
    """Parameters that are copied from and to a learner's memory in every step, so that the model is the script's alone.

    Args:
        parameters: of the model.
        learner: this rank's memory.
        is_staged: whether writes are found by another copy than the learner's (default: if x is not on the CPU).

    Attributes:
        writes: finds what the script has written.
    """

    def __init__(self, parameters: FlatParameters, learner: Learner, is_staged: bool | None = None) -> None:
        self._x, self._learner = parameters.buffers, learner
        self._is_staged = any(not buffer.is_cpu for buffer in self._x) if is_staged is None else is_staged
        memory = () if self._is_staged else [buffer.pair[0] for buffer in learner.buffers]
        self.writes = WriteDetector(memory, parameters.slots_of(parameters.parameters))
        for own, buffer in zip(self._x, learner.buffers, strict=True):
            for vector in buffer.pair:
                accelerator.lock_pages(vector, own.device, self)
        learner.advance(has_met=True)
        self.put()

    def follow(self, meets: bool = False) -> None:
        """Write into the newest values what the script has written into x, before a step or a meeting."""
        if (write := self.writes.find(self._x)) is None:
            return
        learner = self._learner
        with learner.locked(is_owner=True):
            write.apply([learner.newest(i, slice(0, len(buffer.moved))) for i, buffer in enumerate(learner.buffers)])
            self.writes.remember(self._x)
            if write.replaces:
                learner.mark_replaced(meets)
                for buffer, mask in zip(learner.buffers, write.replaced_masks, strict=True):
                    if buffer.momentum is not None:
                        buffer.momentum.masked_fill_(mask.cpu(), 0)

    def take(self) -> None:
        """Make the newest values, which are locked, those of the model."""
        self._learner.copy_moved(self._x)

    def put(self) -> None:
        """Make the model's values the newest, which are locked."""
        self.writes.remember(self._x)
        if self._is_staged:
            for own, buffer in zip(self._x, self._learner.buffers, strict=True):
                buffer.pair[0].copy_(own)
        self._learner.adopt()
