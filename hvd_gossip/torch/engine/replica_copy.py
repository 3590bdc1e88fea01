"""Gives all ranks the parameters and the optimizer state of one of them, or their mean."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from numbers import Number
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.algorithms.base import Algorithm
from hvd_gossip.algorithms.feedback.second_moments import remove_gains
from hvd_gossip.algorithms.feedback.trained import Block
from hvd_gossip.algorithms.kept_weights import find_tensors
from hvd_gossip.algorithms.method_choice import WITH_EQUAL_REPLICAS
from hvd_gossip.algorithms.optimizer_state import ReplicaMean, is_averaged
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.allreduce import means_, sum_
from hvd_gossip.comm.transport.broadcast import broadcast_
from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.utils.torch_internals import tree_map

__all__ = ["LoadedReplica", "average_parameters", "common_keys", "copy_replica", "counted_mean", "moments_of"]


@dataclass
class LoadedReplica:
    """What a rank has loaded of a decentralized run. Steps with the mean gradient cannot continue from it as it is.

    Attributes:
        is_own: Whether it is this rank's own replica.
        gains: The state of its feedback loop, until the next step.
    """

    is_own: bool = False
    gains: Mapping[str, Any] | None = None

    @classmethod
    def of(cls, state: Mapping[str, Any], algorithm: Algorithm) -> LoadedReplica:
        """Describe a runner's state, which this algorithm will continue. Gossip knows its own replicas."""
        is_replica = state.get("method") not in (*WITH_EQUAL_REPLICAS, algorithm.name)
        return cls(is_replica and state.get("step_count", 0) > 0, state.get("feedback"))

    def remove_gains(self, algorithm: Algorithm, optimizer: Optimizer) -> None:
        """At the beginning of a step, take the gains out of the second moments if the algorithm has none."""
        if self.gains and algorithm.centralized:
            remove_gains([Block(optimizer)], self.gains)
        self.gains = None

    @torch.no_grad()
    def merge(self, world: World, optimizer: Optimizer, parameters: Sequence[Tensor]) -> None:
        """Continue from the mean if each rank has loaded its own replica, since these would never come closer.

        The mean includes the optimizer's moments and master weights.
        """
        (count,) = world.allreduce_sum([self.is_own], "compare the loaded replicas")
        if count < world.size or world.is_same(checksums(parameters), "compare the loaded replicas"):
            return
        positions = {id(parameter): position for position, parameter in enumerate(parameters)}
        kept = {
            (name, positions[id(parameter)]): tensor
            for name, pairs in find_tensors(optimizer).items()
            for parameter, tensor in pairs
            if id(parameter) in positions
        }
        kept |= moments_of(optimizer, parameters)
        tensors = [*parameters, *(kept[key] for key in common_keys(world, kept))]
        means_(world, [tensor.data for tensor in tensors])


@torch.no_grad()
def copy_replica(world: World, optimizer: Optimizer, parameters: Sequence[Tensor], root: int) -> None:
    """Give all ranks the parameters of one of them, and the state of its optimizer.

    This does not use `load_state_dict`, which would round float32 master weights to the dtype of their parameters.
    """
    for parameter in parameters:
        broadcast_(world, parameter.data, root)
    optimizers = dict(inner_optimizers(optimizer))
    for name in common_keys(world, optimizers):
        copy_state(world, optimizers[name], root)
    # Master weights may also be attributes of the optimizer, or entries of its groups.
    found = find_tensors(optimizer)
    kept = {(name, len(pairs)): pairs for name, pairs in found.items() if name.startswith(("self.", "param_groups."))}
    for key in common_keys(world, kept):
        for _, tensor in kept[key]:
            broadcast_(world, tensor, root)


@torch.no_grad()
def average_parameters(world: World, parameters: Sequence[Tensor], is_counted: bool) -> None:
    """Give all ranks the mean parameters of those ranks that are counted, if there are any."""
    (count,) = world.allreduce_sum([is_counted], "compare its parameters")
    are_same = world.are_same(checksums(parameters), "compare its parameters") if count else []
    for parameter, is_same in zip(parameters, are_same, strict=False):
        if not is_same:
            parameter.data.copy_(counted_mean(world, parameter.data, parameter.data if is_counted else None, count))


def counted_mean(world: World, like: Tensor, value: Tensor | None, count: int) -> Tensor:
    """Return the mean of the values that `count` ranks pass, summed in float64. The other ranks pass None."""
    mean = ReplicaMean(like)
    if value is not None:
        mean.add(value)
    sum_(world, mean.total)
    return mean.result(count)


def moments_of(optimizer: Optimizer, parameters: Sequence[Tensor]) -> dict[tuple[str, int], Tensor]:
    """Return the state that belongs in a mean of replicas, by its name and the position of its parameter."""
    moments = {}
    for position, parameter in enumerate(parameters):
        for name, tensor in getattr(optimizer, "state", {}).get(parameter, {}).items():
            if isinstance(tensor, Tensor) and is_averaged(name, tensor, parameter.shape):
                moments[str(name), position] = tensor
    return moments


def common_keys(world: World, keys: Collection[Any]) -> list[Any]:
    """Return the keys that all ranks have, in the same order on all of them."""
    return sorted(set(keys).intersection(*world.allgather(list(keys))))


def inner_optimizers(optimizer: Optimizer) -> Iterator[tuple[str, Optimizer]]:
    """Yield an optimizer and those that it wraps, by name. One that has only this rank's share is left out."""
    yield "", optimizer
    inner: dict[str, Optimizer] = {}
    for name, value in vars(optimizer).items():
        items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
        inner |= {f"{name}.{index}": item for index, item in enumerate(items) if isinstance(item, Optimizer)}
    # Several optimizers may divide the parameters among them, as Muon and AdamW do.
    covered = {id(parameter) for part in inner.values() for parameter in parameters_of(part)}
    if len(covered) >= len(parameters_of(optimizer)):
        yield from inner.items()


def copy_state(world: World, optimizer: Optimizer, root: int) -> None:
    """Copy the state of each parameter, and the numbers in the groups, where some optimizers keep their step size."""
    for group in optimizer.param_groups:
        numbers = {name: value for name, value in group.items() if isinstance(value, Number | Tensor)}
        assign_entries(group, receive(world, numbers, root), torch.empty(0, device="cpu"))
    state: Any = getattr(optimizer, "state", {})
    for parameter in parameters_of(optimizer):
        entries = receive(world, state.get(parameter, {}), root)
        if entries:
            assign_entries(state.setdefault(parameter, {}), entries, parameter)
        else:
            state.pop(parameter, None)


@dataclass
class SentTensor:
    """This rank's part of a tensor in main memory, with the placements, shape and strides if it is sharded."""

    values: Tensor
    sharding: dict[str, Any]


def receive(world: World, entries: dict[str, Any], root: int) -> dict[str, Any]:
    """Return the entries of the root, with a `SentTensor` for each tensor."""

    def pack(value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        placements = getattr(value, "placements", None)
        sharding = {"placements": placements, "shape": value.shape, "stride": value.stride()} if placements else {}
        return SentTensor(local_values(value).to("cpu", copy=True), sharding)

    return world.bcast(tree_map(pack, entries) if world.rank == root else None, root)


def assign_entries(own: MutableMapping[str, Any], entries: dict[str, Any], like: Any) -> None:
    """Write entries into a dictionary. Tensors are overwritten where possible, since others may refer to them.

    New tensors get the device and the mesh of `like`.
    """

    def unpack(sent: Any) -> Any:
        if not isinstance(sent, SentTensor):
            return sent
        if sent.sharding:
            return type(like).from_local(sent.values.to(like.device), like.device_mesh, **sent.sharding)
        # PyTorch keeps step counts in main memory.
        return sent.values.to(like.device) if sent.values.dim() else sent.values

    for name, sent in entries.items():
        old = own.get(name)
        if isinstance(old, Tensor) and isinstance(sent, SentTensor) and local_values(old).shape == sent.values.shape:
            local_values(old).copy_(sent.values)
        else:
            own[name] = tree_map(unpack, sent)


def local_values(tensor: Any) -> Tensor:
    """Return this rank's part of a sharded tensor, and any other tensor as it is."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor
