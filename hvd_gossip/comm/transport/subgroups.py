"""A communicator of NCCL for each stage of a group average, so that a scatter or a gather is one collective.

A batch of messages costs the host a call for each peer. A collective on the communicator of all ranks would be no
cure, since PyTorch sends even its empty messages, and so would connect every pair of ranks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from hvd_gossip.utils.torch_internals import create_nccl, register_backend

__all__ = ["Members", "Subgroups", "connect_nccl"]

type Members = tuple[int, ...]
"""The ranks of a group, in the order of their places."""


def connect_nccl(store: Any, rank: int, size: int, device: torch.device, timeout: timedelta) -> Any:
    """Return a process group that is connected on a GPU, and that torch.distributed does not know of."""
    group = dist.ProcessGroup(store, rank, size)
    register_backend(group, "nccl", device, create_nccl(store, rank, size, device, timeout))
    return group


class Subgroups:
    """The process groups of some ranks of a parent. Use them as one communicator: in one thread, and in one order.

    Attributes:
        used: the groups whose first all-to-all (False) or reduce-scatter (True) has made NCCL connect them.
        users: how many averages need each group. The next `connect` closes those that none needs.
        layout: that of the blocks of the current lattice, or empty.
    """

    def __init__(self, parent: Any, device: torch.device) -> None:
        self.parent = parent
        self._everyone = tuple(range(parent.size()))
        self.used: set[tuple[Members, bool]] = set()
        self.users = Counter[Members]()
        self.layout = b""
        self._block: Members = ()
        self._visits = Counter[bytes]()
        self._device = device
        self._groups: dict[Members, Any] = {}

    def begin_layout(self, layout: bytes, block: Members) -> bool:
        """Note that a layout begins, and return whether its blocks have to connect."""
        self.layout = layout
        self._block = block
        self._visits[layout] += 1
        return bool(layout) and self._visits[layout] <= 2

    def end_layout(self) -> bool:
        """Give up the block of the current layout, and return whether there is one to give up on any rank.

        A layout that has come back is kept, or a schedule that alternates between lattices would connect in each round.
        """
        if not self.layout or self._visits[self.layout] > 1:
            return False
        self.users[self._block] -= 1
        return True

    def get(self, members: Members) -> Any:
        """Return the process group of these ranks, or None if they have none."""
        return self.parent if members == self._everyone else self._groups.get(members)

    def missing(self, stages: Sequence[Members]) -> list[Members]:
        """Return the groups that have yet to connect."""
        return [members for members in stages if len(members) > 1 and self.get(members) is None]

    def unused(self) -> list[Members]:
        """Return the groups that have yet to close."""
        return [members for members in self._groups if not self.users[members]]

    def connect(self, stages: Sequence[Members], store: Any, timeout: timedelta) -> None:
        """Close the unused groups, and connect this rank's group of each stage through a store that all ranks share."""
        for members in self.unused():
            self._groups.pop(members).shutdown()
            self.used.discard((members, False))
        for members in self.missing(stages):
            self._groups[members] = self._create(members, dist.PrefixStore(str(members), store), timeout)

    def _create(self, members: Members, store: Any, timeout: timedelta) -> Any:
        return connect_nccl(store, members.index(self.parent.rank()), len(members), self._device, timeout)

    def shutdown(self) -> None:
        """Close all groups but the parent."""
        while self._groups:
            self._groups.popitem()[1].shutdown()
