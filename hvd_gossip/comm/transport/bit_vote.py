"""What all ranks learn of each other from one small allreduce, which takes the bitwise OR of their bytes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import start_allreduce

__all__ = ["Vote"]

MASK = 2**32 - 1


class Vote:
    """Starts the allreduce. All ranks pass the same keys and equally many bits, and read the result once it is done.

    Args:
        ranks: have the communicator.
        flags: for `any`.
        numbers: for `differs`. A rank that passes None agrees with every number.
        bits: for `result`.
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

    def any(self, flag: str) -> bool:
        """Return whether any rank has set a flag."""
        index = self._flags.index(flag)
        return bool(self.message[8 * len(self._numbers) + index // 8] & (128 >> index % 8))

    def result(self) -> tuple[dict[str, bool], dict[str, bool], list[bool]]:
        """Return which flags any rank has set, which numbers differ, and which bits any rank has set."""
        end = 8 * len(self._numbers)
        words = self.message[:end].view(np.uint32).reshape(-1, 2).tolist()
        bits = np.unpackbits(self.message[end:], count=self._length).astype(bool).tolist()
        differ = {name: bool(ones & zeros) for name, (ones, zeros) in zip(self._numbers, words, strict=True)}
        return dict(zip(self._flags, bits, strict=False)), differ, bits[len(self._flags) :]

    def differs(self, name: str) -> bool:
        """Return whether the ranks have passed different numbers."""
        begin = 8 * self._numbers.index(name)
        ones, zeros = self.message[begin : begin + 8].view(np.uint32)
        return bool(ones & zeros)
