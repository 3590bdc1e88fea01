"""Reports a write that replaces a parameter on some ranks only, which gossip on a graph would average away.

The mean passes such a write on, because its replicas have to be equal. On a graph they differ, so a clamp may well
change some of them only. A write that is small beside the parameter, or beside the last step, therefore counts as part
of the rank's update. A sample of each parameter is enough to find the other writes.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.loop import LAG
from hvd_gossip.comm.transport.headers import LateHeaders
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.mixing.writes import REPLACING_PART
from hvd_gossip.utils import accelerator

__all__ = ["WriteCheck"]

SAMPLED_VALUES = 16
"""Per parameter."""
GOLDEN_RATIO = (1 + math.sqrt(5)) / 2
"""Its multiples spread the sample over all rows and columns, whereas a fixed stride could hit a single column."""
MIN_STEPS = 10
"""A write is reported only if it moves a parameter further than this many steps like the last one."""
WRITTEN_ALONE = (
    "Rank {rank} has overwritten {name}, but other ranks have not. On a graph, the average with their values undoes "
    "most of that write. Write on all ranks, or let all of them call hvd.broadcast_parameters with "
    "root_rank={rank} after the write."
)

Sample = list[accelerator.HostCopy]
"""A matrix for each buffer, with a row for each parameter."""


class Interval(NamedTuple):
    """The parameters when a step began, when it had ended, and when the next one began."""

    before_step: Sample
    after_step: Sample
    after_script: Sample


class WriteCheck:
    """Compares samples of the parameters between steps. Only a rank that finds a large write waits for the others.

    The samples are read `LAG` steps later, so that the host does not wait for a GPU.

    Args:
        headers: connects the ranks.
        flat: the parameters.
        names: their names by id.
    """

    def __init__(self, headers: LateHeaders, flat: FlatParameters, names: Mapping[int, str]) -> None:
        self._headers = headers
        self._names = names
        self.follow(flat)

    def follow(self, flat: FlatParameters) -> None:
        """Begin anew with these parameters."""
        self._flat = flat
        layout = flat.layout
        self._members = [[i for i in members if layout.slots[i].shape.numel()] for members in layout.members]
        self._positions = [
            sampled_positions([layout.slots[index] for index in members], buffer.device)
            for members, buffer in zip(self._members, flat.buffers, strict=True)
        ]
        self._before_step: Sample = []
        self._after_step: Sample = []
        self._intervals: deque[Interval | None] = deque([None] * LAG, maxlen=LAG + 1)

    def excuse(self) -> None:
        """Accept what has been written since the last step, as after a broadcast."""
        self._after_step = []

    def begin_step(self, is_idle: bool) -> None:
        """Sample what the script has left. A rank that has joined runs no script, and so has omitted no write."""
        sample = self._sample()
        is_known = self._before_step and self._after_step and not is_idle
        self._intervals.append(Interval(self._before_step, self._after_step, sample) if is_known else None)
        self._before_step = sample
        self._after_step = []

    def note_average(self, arrived: Collection[int] | None = None) -> None:
        """Sample what the step has left, unless only the parameters with some ids have been averaged so far."""
        if arrived is None:
            self._after_step = self._sample()

    def end_step(self) -> None:
        """Compare the ranks' writes of `LAG` steps ago. All ranks call this.

        Raises:
            ValueError: this rank has replaced a parameter, and another rank has written nothing.
        """
        due = self._intervals[0]
        is_untouched = due is not None and all(map(is_same, due.after_step, due.after_script))
        name = None if due is None or is_untouched else self._find_replaced(due)
        header = self._headers.send({"is_untouched": is_untouched}, {}, waits=name is not None)
        if name is not None and header is not None and header.any("is_untouched"):
            raise ValueError(WRITTEN_ALONE.format(rank=self._headers.ranks.rank, name=name))

    def _sample(self) -> Sample:
        pairs = zip(self._flat.buffers, self._positions, strict=True)
        parts = [buffer.index_select(0, positions).view(-1, SAMPLED_VALUES) for buffer, positions in pairs]
        # NumPy has no bfloat16.
        return [accelerator.HostCopy(part.to(torch.promote_types(part.dtype, torch.float32))) for part in parts]

    @np.errstate(invalid="ignore", over="ignore")
    def _find_replaced(self, interval: Interval) -> str | None:
        """Return the name of a parameter that the script has replaced, if there is one."""
        for members, *copies in zip(self._members, *interval, strict=True):
            before_step, after_step, after_script = (copy.values().numpy() for copy in copies)
            size = np.linalg.norm(after_step, axis=1)
            stepped = np.linalg.norm(after_step - before_step, axis=1)
            written = np.linalg.norm(after_script - after_step, axis=1)
            is_replaced = written > np.maximum(REPLACING_PART * size, MIN_STEPS * stepped)
            if is_replaced.any():
                return self._names.get(id(self._flat.parameters[members[is_replaced.argmax()]]), "a parameter")
        return None


def sampled_positions(slots: Sequence[Slot], device: torch.device) -> Tensor:
    """Return the sampled positions in a buffer, slot by slot."""
    fractions = np.arange(SAMPLED_VALUES) * GOLDEN_RATIO % 1
    offsets = np.array([slot.offset for slot in slots], np.int64)
    lengths = np.array([slot.shape.numel() for slot in slots], np.int64)
    positions = offsets[:, None] + np.outer(lengths, fractions).astype(np.int64)
    return accelerator.to_device(torch.from_numpy(positions.ravel()), device)


def is_same(first: accelerator.HostCopy, second: accelerator.HostCopy) -> bool:
    """Return whether two samples are equal."""
    return np.array_equal(first.values().numpy(), second.values().numpy())
