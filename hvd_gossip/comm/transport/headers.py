"""The small agreements of a step. Each rank sends a *header* of named fields, and one allreduce takes their bitwise OR.

A rank may wait for a `Header` at once. With `LateHeaders`, only the ranks that need the result wait for it.
"""

from __future__ import annotations

import threading
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import call, methodcaller
from typing import Any

import numpy as np

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import start_allreduce
from hvd_gossip.comm.runtime.world import World

__all__ = ["MAX_OPEN", "Guard", "Header", "LateHeaders", "take_arrived"]

MASK = 2**32 - 1
MAX_OPEN = 64
"""The number of late headers by which a rank may be ahead of the slowest one."""
PURPOSE = "begin a step (optimizer.step)"
DISAGREEMENT = (
    "The ranks disagree about the round of an optimizer's step, so they cannot average. This is a bug in "
    "hvd_gossip, unless the script has changed optimizer.gossip on some ranks only. Resume from a checkpoint."
)

Guard = Callable[[Callable[[], Any]], Any]
"""Returns the result of a call that needs other ranks, or None if it is left out or fails because one has died."""


class Header:
    """Starts the allreduce. All ranks pass the same names and equally many bits, and read the result once it is done.

    Args:
        ranks: Have the communicator.
        flags: The fields for `any`.
        numbers: The fields for `differs`. A rank that passes None agrees with every number.
        bits: The values for `bits`.

    Attributes:
        has_arrived: Whether `LateHeaders` has seen that the result can be read.
    """

    def __init__(
        self,
        ranks: CollectiveChecks,
        flags: Mapping[str, object],
        numbers: Mapping[str, int | None],
        bits: Sequence[bool] = (),
    ) -> None:
        self._flags = list(flags)
        self._numbers = list(numbers)
        self._length = len(flags) + len(bits)
        # Numbers differ if some bit is set both in one of them and in the complement of another.
        words = [(0, 0) if number is None else (number & MASK, ~int(number) & MASK) for number in numbers.values()]
        packed = np.packbits(np.array([*map(bool, flags.values()), *bits], bool))
        self.message = np.concatenate([np.array(words, np.uint32).view(np.uint8).ravel(), packed])
        self.is_done = start_allreduce(ranks.comm, self.message, MPI.BOR).Test
        self.has_arrived = False

    def any(self, flag: str) -> bool:
        """Return whether any rank has set a flag."""
        index = self._flags.index(flag)
        return bool(self.message[8 * len(self._numbers) + index // 8] & (128 >> index % 8))

    def differs(self, name: str) -> bool:
        """Return whether the ranks have passed different numbers."""
        begin = 8 * self._numbers.index(name)
        ones, zeros = self.message[begin : begin + 8].view(np.uint32)
        return bool(ones & zeros)

    def flags(self) -> dict[str, bool]:
        """Return `any` for each flag."""
        return dict(zip(self._flags, self._unpack(len(self._flags)), strict=True))

    def differences(self) -> dict[str, bool]:
        """Return `differs` for each number."""
        words = self.message[: 8 * len(self._numbers)].view(np.uint32).reshape(-1, 2).tolist()
        return {name: bool(ones & zeros) for name, (ones, zeros) in zip(self._numbers, words, strict=True)}

    def bits(self) -> list[bool]:
        """Return which bits any rank has set."""
        return self._unpack(self._length)[len(self._flags) :]

    def checksum(self) -> int:
        """Return a checksum of all that the ranks have said."""
        return zlib.crc32(self.message.tobytes())

    def _unpack(self, count: int) -> list[bool]:
        return np.unpackbits(self.message[8 * len(self._numbers) :], count=count).view(bool).tolist()


def take_arrived[T](reductions: deque[T], test: Callable[[T], bool], keep: int = 0) -> Iterator[T]:
    """Remove and yield the oldest of some open reductions while they are complete, until `keep` are left."""
    try:
        while len(reductions) > keep and test(reductions[0]):
            yield reductions.popleft()
    except MPI.Exception:
        # A failed request counts as complete in the next test, but its result is meaningless.
        reductions.clear()
        raise


class LateHeaders:
    """Headers that arrive in the background, in the order in which they are sent. All ranks create it together.

    Their numbers describe what each rank is about to do. Ranks that differ in one would wait for each other in
    different exchanges. Each has sent its header by then, so long waits read the headers and end with an error.

    Args:
        world: The ranks.
        guard: Is given every call that needs other ranks.

    Attributes:
        ranks: The communicator, on which all ranks may exchange more after they have waited for the same header.
    """

    def __init__(self, world: World, guard: Guard = call) -> None:
        world.barrier("take its first step")
        self.ranks = world.own_checks("headers")
        self._guard = guard
        self._open: deque[Header] = deque()
        self._ranks_disagree = False
        # A background average reads the headers too while it waits.
        self._lock = threading.Lock()
        world.monitor.duties.append(self._check)
        world.register_cleanup(partial(world.monitor.duties.remove, self._check))

    def send(
        self, flags: Mapping[str, object], numbers: Mapping[str, int | None], bits: Sequence[bool] = (), *, waits: bool
    ) -> Header | None:
        """Send a header, and wait for it if asked to. Return None if a rank has died.

        The header that was sent `MAX_OPEN` calls earlier has arrived by then in any case.
        """
        return self._guard(partial(self._send, flags, numbers, bits, 0 if waits else MAX_OPEN))

    def is_unanimous(self, says_yes: bool, checksum: int = 0) -> bool | None:
        """Return whether all ranks say yes, or None if one has died. A rank that says no waits for nobody."""
        header = self.send({"no": not says_yes}, {"round": None if says_yes else checksum}, waits=says_yes)
        return None if header is None else says_yes and not header.any("no")

    def _send(
        self, flags: Mapping[str, object], numbers: Mapping[str, int | None], bits: Sequence[bool], limit: int
    ) -> Header:
        with self._lock:
            header = Header(self.ranks, flags, numbers, bits)
            self._open.append(header)
            # A test that fails yields the core, so a header that this rank does not need is tested two calls later.
            self.ranks.wait(lambda: self._receive(min(limit, 2)) <= limit, PURPOSE)
        self._raise_disagreement()
        return header

    def _receive(self, count: int) -> int:
        """Take the headers that have arrived, until this many are open. Return the number of open ones."""
        for header in take_arrived(self._open, methodcaller("is_done"), keep=count):
            header.has_arrived = True
            self._ranks_disagree |= any(header.differences().values())
        return len(self._open)

    def _check(self) -> None:
        """Read the complete headers during a long wait, which they may show to be endless."""
        if self._lock.acquire(blocking=False):
            try:
                # The wait finds out by itself whether a death concerns it.
                with suppress(MPI.Exception):
                    self._receive(0)
            finally:
                self._lock.release()
        self._raise_disagreement()

    def _raise_disagreement(self) -> None:
        if self._ranks_disagree:
            raise RuntimeError(DISAGREEMENT)
