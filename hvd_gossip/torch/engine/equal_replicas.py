"""Replicas that average only their gradients never come closer, so they have to be made equal."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, MutableMapping, Sequence
from numbers import Number
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.algorithms.kept_weights import find_tensors
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.broadcast import broadcast_
from hvd_gossip.mean_gradients.edits import read_fingerprints, take_fingerprints
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.utils.checksums import checksum
from hvd_gossip.utils.torch_internals import tree_map, version_of
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["EqualReplicas", "copy_replica", "options_of"]

CHECKED_EVERY = 100
"""The most steps between two comparisons of the parameters on a GPU."""
FIRST_CHECKS = 2
"""Replicas may differ without a warning in so many steps. Optimizer states that differ show only after an update."""


class EqualReplicas:
    """Compares the replicas in each step, and replaces them by one of them if they differ.

    Gossip brings replicas together whatever has set them apart. Scripts that were written for it may therefore never
    broadcast their parameters, or change them on some ranks only.

    Args:
        world: the ranks.

    Attributes:
        loaded_steps: the step count that this rank has loaded itself before its first step.
        idle_steps: the number of steps that this rank has taken only for the sake of others, as in `join`.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        # The runner's step count will not do, because one rank alone may load another one.
        self._steps = 0
        self._versions: list[int] = []
        self._paused_until = 0
        self._pause = 0
        self._states_differ = False
        self._warnings: set[str] = set()
        self.loaded_steps = 0
        self.idle_steps = 0

    def restart(self, states_differ: bool = False) -> None:
        """Compare all values before the next update. If the optimizers' states differ, copy a replica in any case."""
        self._steps = 0
        self._versions = []
        self._paused_until = 0
        self._states_differ |= states_differ

    def fingerprint(self, parameters: Sequence[Tensor], step_count: int) -> int | None:
        """Return a number that differs between replicas that may differ, or None while they are not compared."""
        if self._steps < self._paused_until:
            return None
        # Reading the values on a GPU would take another pass, so only the writes that PyTorch has counted show here.
        values = read_fingerprints(take_fingerprints([parameter for parameter in parameters if parameter.is_cpu]))
        return hash((step_count, *values, *self._count_writes(parameters)))

    def _count_writes(self, parameters: Sequence[Tensor]) -> list[int]:
        return [version_of(parameter) - old for parameter, old in zip(parameters, self._versions, strict=False)]

    def make_equal(self, optimizer: Optimizer, parameters: Sequence[Tensor], step_count: int, may_differ: bool) -> int:
        """Compare all values if that is needed or due, on all ranks together. Return the common step count."""
        is_first = self._steps < FIRST_CHECKS
        if not (may_differ or is_first or self._steps % CHECKED_EVERY == 0):
            return step_count
        values = (step_count, *map(checksum, parameters))
        has_written = any(self._count_writes(parameters))
        own = (hash(values), step_count, self.loaded_steps, has_written, self._states_differ)
        checksums, counts, loaded_steps, have_written, states_differ = zip(*self._world.allgather(own), strict=True)
        self._states_differ = False
        self.loaded_steps = 0
        if len(set(checksums)) == 1 and len(set(loaded_steps)) == 1 and not any(states_differ):
            self._pause = 0
            return step_count
        # What a script has loaded or written counts, and shows as a counted write or else as the rarest replica.
        frequency = Counter(checksums)
        root = min(range(len(counts)), key=lambda r: (-loaded_steps[r], not have_written[r], frequency[checksums[r]]))
        if is_first:
            root = loaded_steps.index(max(loaded_steps))
        copy_replica(self._world, optimizer, parameters, root)
        if not is_first:
            # Copying takes long, and some optimizers round differently on each rank in every step.
            self._paused_until = self._steps + 1 + self._pause
            self._pause = min(2 * self._pause + 1, CHECKED_EVERY)
            self._warn_once(
                "replicas",
                "The replicas have drifted apart although their gradients are averaged, so all ranks continue from "
                f"the replica of rank {root}. Writes to parameters and the random numbers of "
                f"{type(optimizer).__name__} must be the same on all ranks. Otherwise, use "
                'algorithm="adaptive_groups".',
            )
        return counts[root]

    def share_options(self, optimizer: Optimizer) -> None:
        """Give all ranks the same hyperparameters. The scheduler of a rank that has joined stays behind."""
        idle_steps, options = zip(*self._world.allgather((self.idle_steps, options_of(optimizer))), strict=True)
        root = idle_steps.index(min(idle_steps))
        for (index, name), value in options[root].items():
            optimizer.param_groups[index][name] = value
        if any(
            idle == idle_steps[root] and own != options[root] for idle, own in zip(idle_steps, options, strict=True)
        ):
            self._warn_once(
                "options",
                f"The ranks have different learning rates or other hyperparameters, so all use those of rank {root}. "
                'To let them differ, use algorithm="adaptive_groups".',
            )

    def _warn_once(self, kind: str, message: str) -> None:
        if self._world.rank == 0 and kind not in self._warnings:
            self._warnings.add(kind)
            warn_user(message, RuntimeWarning)

    def end_step(self, parameters: Sequence[Tensor]) -> None:
        """Count a step, after its update."""
        self._steps += 1
        self._versions = list(map(version_of, parameters))


def options_of(optimizer: Optimizer) -> dict[tuple[int, str], Any]:
    """Return the hyperparameters that are plain numbers or tuples of them, by the index of their group and name."""
    options = {}
    for index, group in enumerate(optimizer.param_groups):
        for name in sorted(group):
            numbers = group[name] if isinstance(group[name], tuple) else (group[name],)
            if all(isinstance(number, int | float) for number in numbers):
                options[index, name] = group[name]
    return options


@torch.no_grad()
def copy_replica(world: World, optimizer: Optimizer, parameters: Sequence[Tensor], root: int) -> None:
    """Give all ranks the parameters of one of them, and the state of its optimizer.

    This does not use `load_state_dict`, which would round float32 master weights to the dtype of their parameters.
    """
    for parameter in parameters:
        broadcast_(world, parameter.data, root)
    optimizers = dict(inner_optimizers(optimizer))
    for name in common_keys(world, list(optimizers)):
        copy_state(world, optimizers[name], root)
    # Master weights may also be attributes of the optimizer, or entries of its groups.
    found = find_tensors(optimizer)
    kept = {(name, len(pairs)): pairs for name, pairs in found.items() if name.startswith(("self.", "param_groups."))}
    for key in common_keys(world, list(kept)):
        for _, tensor in kept[key]:
            broadcast_(world, tensor, root)


def common_keys(world: World, keys: list[Any]) -> list[Any]:
    """Return the keys that all ranks have, in the same order on all of them."""
    return sorted(set(keys).intersection(*world.allgather(keys)))


def inner_optimizers(optimizer: Optimizer) -> Iterator[tuple[str, Optimizer]]:
    """Yield an optimizer and those that it wraps, by name. One that has only this rank's share is left out."""
    yield "", optimizer
    for name, value in vars(optimizer).items():
        if isinstance(value, Optimizer) and len(parameters_of(value)) == len(parameters_of(optimizer)):
            yield name, value


def copy_state(world: World, optimizer: Optimizer, root: int) -> None:
    """Copy the state of each parameter, and the numbers in the groups, where some optimizers keep their step size."""
    for group in optimizer.param_groups:
        numbers = {name: value for name, value in group.items() if isinstance(value, Number | Tensor)}
        assign_entries(group, receive(world, numbers, root), torch.device("cpu"))
    state: Any = getattr(optimizer, "state", {})
    for parameter in parameters_of(optimizer):
        entries = receive(world, state.get(parameter, {}), root)
        if entries:
            assign_entries(state.setdefault(parameter, {}), entries, parameter.device)
        else:
            state.pop(parameter, None)


def receive(world: World, entries: dict[str, Any], root: int) -> dict[str, Any]:
    """Return the entries of the root, with their tensors in main memory."""

    def pack(value: Any) -> Any:
        return local_values(value).to("cpu", copy=True) if isinstance(value, Tensor) else value

    return world.bcast(tree_map(pack, entries) if world.rank == root else None, root)


def assign_entries(own: MutableMapping[str, Any], entries: dict[str, Any], device: torch.device) -> None:
    """Write entries into a dictionary. Tensors are overwritten where possible, since others may refer to them."""

    def unpack(value: Any) -> Any:
        # PyTorch keeps step counts in main memory.
        return value.to(device) if isinstance(value, Tensor) and value.dim() else value

    for name, value in entries.items():
        old = own.get(name)
        if isinstance(old, Tensor) and isinstance(value, Tensor) and local_values(old).shape == value.shape:
            local_values(old).copy_(value)
        else:
            own[name] = tree_map(unpack, value)


def local_values(tensor: Any) -> Tensor:
    """Return this rank's part of a sharded tensor, and any other tensor as it is."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor
