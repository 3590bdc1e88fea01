"""Replicas that average only their gradients never come closer, so they have to be made equal."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.algorithms.feedback.trained import wholes_of
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.compression.fingerprints import Fingerprints, RepeatedFingerprints, checksums
from hvd_gossip.mean_gradients.edits import CHECKED_EVERY, is_checked
from hvd_gossip.torch.engine.loaded_state import leader_of
from hvd_gossip.torch.engine.replica_copy import average_parameters, copy_replica
from hvd_gossip.utils.accelerator import HostCopy
from hvd_gossip.utils.torch_internals import version_of
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["EqualReplicas", "options_of"]

FIRST_CHECKS = 2
"""Replicas may differ without a warning in so many steps. Optimizer states that differ show only after an update."""


class HiddenWrites:
    """Finds the writes through `data`, which PyTorch does not count. On a GPU, the answer may come some steps later."""

    def __init__(self) -> None:
        self._fingerprints = RepeatedFingerprints()
        self.forget()

    def forget(self) -> None:
        """Take all writes so far for known."""
        self._left: Fingerprints | None = None
        self._changes = deque[HostCopy]()

    def remember(self, parameters: Sequence[Tensor]) -> None:
        """Note the values that a step has left."""
        self._left = self._fingerprints.take(parameters)

    def look(self, parameters: Sequence[Tensor]) -> None:
        """Start to compare the values with these."""
        if self._left:
            pairs = zip(self._left.batches, self._fingerprints.take(parameters).batches, strict=True)
            self._changes.extend(HostCopy((old != new).any()) for (_, old), (_, new) in pairs)
        self._left = None

    def take(self, waits: bool) -> bool:
        """Return whether one of the comparisons that have ended since the last call has found a write."""
        has_written = False
        while self._changes and (waits or self._changes[0].has_arrived()):
            has_written |= bool(self._changes.popleft().values())
        return has_written


class EqualReplicas:
    """Replaces the replicas by one of them if they differ.

    Each step compares what the ranks know of their own writes. Comparing their values takes a wait for a GPU. That is
    done if the writes differ, in the steps of `is_checked`, and for a while after the replicas have differed.

    Args:
        world: the ranks.

    Attributes:
        loaded_steps: the step count that this rank has loaded itself before its first step.
        averages_writes: whether ranks may write different values, which are then averaged without a warning.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        # The runner's step count will not do, because one rank alone may load another one.
        self._steps = 0
        self._versions: list[int] = []
        self._hidden = HiddenWrites()
        self._has_hidden_write = False
        self._paused_until = 0
        self._alert_until = 0
        self._pause = 0
        self._states_differ = False
        self._warnings: set[str] = set()
        self.loaded_steps = 0
        self.averages_writes = False

    def restart(self, states_differ: bool = False) -> None:
        """Compare all values before the next update. If the optimizers' states differ, copy a replica in any case."""
        self._steps = 0
        self._versions = []
        self._hidden.forget()
        self._paused_until = 0
        self._alert_until = 0
        self._states_differ |= states_differ

    @property
    def compares_values(self) -> bool:
        """Whether the next step compares values."""
        return is_checked(self._steps) or self._steps < self._alert_until

    def fingerprint(self, parameters: Sequence[Tensor], step_count: int) -> int | None:
        """Return a number that differs between replicas that may differ, or None while they are not compared."""
        self._hidden.look(parameters)
        self._has_hidden_write = self._hidden.take(waits=False)
        if self._steps < self._paused_until:
            return None
        values = checksums(parameters) if self.compares_values else []
        return hash((step_count, *values, self._has_hidden_write, *self._count_writes(parameters)))

    def _count_writes(self, parameters: Sequence[Tensor]) -> list[int]:
        return [now - last for now, last in zip(versions_of(parameters), self._versions, strict=False)]

    def has_written(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether PyTorch has counted a write since the last step, or this step has found another one."""
        return self._has_hidden_write or any(self._count_writes(parameters))

    @contextmanager
    def ignoring_writes(self, parameters: Sequence[Tensor]) -> Iterator[None]:
        """Leave the writes inside out of the count."""
        counts = self._count_writes(parameters)
        try:
            yield
        finally:
            self._versions = [now - count for now, count in zip(versions_of(parameters), counts, strict=False)]

    def make_equal(self, optimizer: Optimizer, parameters: Sequence[Tensor], step_count: int, may_differ: bool) -> int:
        """Compare all values if the fingerprints differ, on all ranks together. Return the common step count."""
        is_first = self._steps < FIRST_CHECKS
        if not (may_differ or is_first):
            if self._steps >= self._alert_until:
                self._pause = 0
            return step_count
        values = (step_count, *checksums(parameters))
        self._has_hidden_write |= self._hidden.take(waits=True)
        own = (hash(values), step_count, self.loaded_steps, self.has_written(parameters), self._states_differ)
        hashes, counts, loaded_steps, have_written, states_differ = zip(*self._world.allgather(own), strict=True)
        self._states_differ = False
        self.loaded_steps = 0
        if len(set(hashes)) == 1 and len(set(loaded_steps)) == 1 and not any(states_differ):
            return step_count
        if not is_first:
            self._alert_until = self._steps + 2 * CHECKED_EVERY
        # What a script has loaded or written counts, and shows as a counted write or else as the rarest replica.
        frequency = Counter(hashes)
        if self.averages_writes and not is_first and len(set(counts)) == 1:
            ranks = [(not written, frequency[value]) for written, value in zip(have_written, hashes, strict=True)]
            average_parameters(self._world, parameters, is_counted=ranks[self._world.rank] == min(ranks))
            return step_count
        rarities = [-frequency[value] for value in hashes]
        root = leader_of(loaded_steps) if is_first else leader_of(loaded_steps, have_written, rarities)
        copy_replica(self._world, optimizer, parameters, root)
        if not is_first:
            # Copying takes long, and some optimizers round differently on each rank in every step.
            self._paused_until = self._steps + 1 + self._pause
            self._pause = min(2 * self._pause + 1, CHECKED_EVERY)
            self._warn_once(
                "replicas",
                "The replicas have drifted apart although their gradients are averaged, so all ranks continue from "
                f"the replica of rank {root}. Writes to parameters, edits of the mean gradient and the random numbers "
                f"of {type(optimizer).__name__} must be the same on all ranks. Otherwise, use a graph.",
            )
        return counts[root]

    def share_options(self, optimizer: Optimizer, own_idle_steps: int) -> None:
        """Give all ranks the same hyperparameters. The scheduler of a rank that has joined stays behind."""
        idle_steps, options = zip(*self._world.allgather((own_idle_steps, options_of(optimizer))), strict=True)
        root = leader_of([-idle for idle in idle_steps])
        for (index, name), value in options[root].items():
            optimizer.param_groups[index][name] = value
        if any(
            idle == idle_steps[root] and own != options[root] for idle, own in zip(idle_steps, options, strict=True)
        ):
            self._warn_once(
                "options",
                f"The ranks have different learning rates or other hyperparameters, so all use those of rank {root}. "
                "To let them differ, use a graph.",
            )

    def _warn_once(self, kind: str, message: str) -> None:
        if self._world.rank == 0 and kind not in self._warnings:
            self._warnings.add(kind)
            warn_user(message, RuntimeWarning)

    def end_step(self, parameters: Sequence[Tensor], looks_for_hidden_writes: bool = False) -> None:
        """Count a step, after its update."""
        self._steps += 1
        self._has_hidden_write = False
        if looks_for_hidden_writes:
            self._hidden.remember(parameters)
        else:
            self._hidden.forget()
        self._versions = versions_of(parameters)


def versions_of(parameters: Sequence[Tensor]) -> list[int]:
    """Return numbers that grow with each write. PyTorch counts those to a `DTensor` apart from those to its shard."""
    pairs = zip(parameters, wholes_of(parameters), strict=True)
    return [version_of(part) if part is whole else version_of(part) + version_of(whole) for part, whole in pairs]


def options_of(optimizer: Optimizer) -> dict[tuple[int, str], Any]:
    """Return the hyperparameters that are plain numbers or tuples of them, by the index of their group and name."""
    options = {}
    for index, group in enumerate(optimizer.param_groups):
        for name in sorted(group):
            numbers = group[name] if isinstance(group[name], tuple) else (group[name],)
            if all(isinstance(number, int | float) for number in numbers):
                options[index, name] = group[name]
    return options
