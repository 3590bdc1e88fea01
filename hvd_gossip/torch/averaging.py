"""The mean of all replicas: for a while or for good, as the start of new ones, and how far they are from it."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.algorithms.kept_weights import STARTING_POINT
from hvd_gossip.comm.collectives.joined_steps import taking_skipped_steps
from hvd_gossip.comm.collectives.matching import check_operation
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.mixing.dtypes import is_inexact
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.torch import batch_norm
from hvd_gossip.torch.collective_ops.submission import describe, unexpanded
from hvd_gossip.torch.engine.registry import (
    cancel_exchanges,
    following_average,
    ignoring_writes,
    kept_weights_of,
    parameters_restored,
    replacing,
    show_common_models,
)
from hvd_gossip.torch.engine.replica_copy import common_keys, counted_mean
from hvd_gossip.torch.sharded.mesh import describe_sharding, find_sharding, is_sharded, local, reshard
from hvd_gossip.utils.autocast import without_autocast
from hvd_gossip.utils.tensors import buckets_of, norms
from hvd_gossip.utils.torch_internals import non_persistent_buffers, own_buffers
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["averageable", "averaged", "check_averageable", "consensus_distance", "copy_mean", "merge", "temporary_mean"]

BUCKET_LENGTH = 1 << 21
"""Values of which the consensus distance is taken at once. Their copies in float64 need about 64 MB."""
Parts = dict[World, list[Tensor]]
"""Tensors by the ranks over which they are averaged."""
Constants = dict[str, tuple[Tensor, int]]
"""Tensors that need no average, by name and with their checksums."""


def named_averageable(model: nn.Module) -> dict[str, Tensor]:
    """Return the floating-point parameters and persistent buffers by name, each once.

    Buffers that are not persistent are no part of a model's `state_dict`: they are caches, which each rank fills for
    itself.
    """
    tensors = dict[str, Tensor](model.named_parameters())
    for prefix, _, name, buffer in buffer_places(model):
        tensors[f"{prefix}.{name}" if prefix else name] = buffer
    names = {id(tensor): name for name, tensor in reversed(tensors.items())}
    return {name: t for name, t in tensors.items() if names[id(t)] == name and is_inexact(t)}


def averageable(model: nn.Module) -> list[Tensor]:
    """Return the values of floating-point parameters and persistent buffers, each once."""
    return [unexpanded(local(tensor).detach()) for tensor in named_averageable(model).values()]


def split_model(ranks: World, tensors: Mapping[str, Tensor]) -> tuple[Parts, Constants]:
    """Return the tensors that have to be averaged, and the constants; a shard is averaged with the same shards only."""
    sharded = {name: tensor for name, tensor in tensors.items() if is_sharded(tensor)}
    plain, constants = split_constants(ranks, {name: t for name, t in tensors.items() if name not in sharded})
    parts = {ranks: plain}
    if sharded and (sharding := find_sharding(ranks, sharded.values())):
        parts[sharding.peers], constant_shards = split_constants(sharding.peers, sharded)
        constants |= constant_shards
    return parts, constants


def split_constants(ranks: World, tensors: Mapping[str, Tensor]) -> tuple[list[Tensor], Constants]:
    """Return the tensors that have to be averaged, and the others.

    The others are frozen parameters and buffers that are equal on all ranks. Their mean would cost as much as that of
    trained ones, and could round them or overflow.
    """
    frozen = {name: local(tensor) for name, tensor in tensors.items() if not tensor.requires_grad}
    numbers = dict(zip(frozen, checksums(frozen.values()), strict=True))
    are_equal = ranks.are_same(list(map(numbers.get, tensors)), "compare its frozen parameters and buffers")
    different = []
    constants = {}
    for (name, tensor), is_equal in zip(tensors.items(), are_equal, strict=True):
        if is_equal and name in frozen:
            constants[name] = (tensor, numbers[name])
        else:
            different.append(unexpanded(local(tensor).detach()))
    return different, constants


@torch.no_grad()
def take_common_values(ranks: World, model: nn.Module) -> None:
    """Give parameters that are trained with the mean gradient the values from which their next step continues.

    These are the common model, unless some ranks have written others. A plain mean would dilute such a write.
    """
    written = show_common_models(model)
    disputed = count_writers(ranks, list(model.parameters()), written)
    shards = [parameter for parameter, _ in disputed if is_sharded(parameter)]
    parts = {ranks: [(parameter, count) for parameter, count in disputed if not is_sharded(parameter)]}
    if shards and (sharding := find_sharding(ranks, shards)):
        # As in a step, a shard takes its values from the writers of the same shard.
        parts[sharding.peers] = count_writers(sharding.peers, shards, written)
    for peers, pairs in parts.items():
        for parameter, count in pairs:
            values = local(parameter)
            values.copy_(counted_mean(peers, values, values if id(parameter) in written else None, count))


def count_writers(ranks: World, parameters: Sequence[Tensor], written: Container[int]) -> list[tuple[Tensor, int]]:
    """Return the parameters whose ids only some ranks have in `written`, each with the number of these ranks."""
    counts = ranks.allreduce_sum([id(p) in written for p in parameters], "tell which parameters it has written")
    return [(parameter, count) for parameter, count in zip(parameters, counts, strict=True) if 0 < count < ranks.size]


def may_hold_statistics(tensor: Tensor) -> bool:
    """Return whether a tensor is an ordinary buffer. PyTorch has no `isfinite` for sparse and some 8-bit ones."""
    is_plain = tensor.layout == torch.strided and tensor.itemsize > 1 and not is_sharded(tensor)
    return is_plain and not isinstance(tensor, nn.Parameter)


@torch.no_grad()
def replace_corrupt_buffers(ranks: World, tensors: Mapping[str, Tensor]) -> None:
    """Give ranks on which a buffer is not finite the mean of the other ranks, so that it does not spoil the average.

    A bad batch corrupts BatchNorm's statistics in the forward pass, even if the script then skips its gradient.
    """
    buffers = {name: unexpanded(t) for name, t in tensors.items() if may_hold_statistics(t)}
    if not buffers:
        return
    # The norm of finite values may overflow too.
    sizes = zip(buffers.values(), norms(list(buffers.values())), strict=True)
    are_corrupt = [not (math.isfinite(norm) or buffer.isfinite().all()) for buffer, norm in sizes]
    counts = ranks.allreduce_sum(are_corrupt, "compare its buffers")
    replaced = []
    for (name, buffer), is_corrupt, count in zip(buffers.items(), are_corrupt, counts, strict=True):
        if 0 < count < ranks.size:
            own = torch.zeros_like(buffer) if is_corrupt else buffer / (ranks.size - count)
            mean = allreduce.sum_(ranks, own)
            if is_corrupt:
                buffer.copy_(mean)
                replaced.append(name)
    if replaced:
        warn_user(
            f"rank {ranks.rank}: the buffer {replaced[0]!r} is not finite, so the average leaves it out. Check this "
            "rank's data.",
            RuntimeWarning,
        )


@torch.no_grad()
def take_means(ranks: World, parts: Parts, kept: Mapping[tuple[int, str, int], Tensor]) -> None:
    """Replace a model's tensors by their means, and likewise the weights that its optimizers keep.

    The iterates of a schedule-free optimizer drift apart on non-IID data even while the parameters agree, so those of
    one rank do not belong to the mean model. A starting point only moves with its parameter: it makes up for a sum of
    gradients that is not averaged.
    """
    with following_average():
        for peers, tensors in parts.items():
            with preventing_overflow(tensors, peers.size):
                allreduce.means_(peers, tensors)
    keys = {key for key in kept if key[1] != STARTING_POINT}
    if ranks.allreduce_sum([len(keys)], "average the weights of its optimizer")[0]:
        # A rank that has had no gradient yet has no such weights.
        allreduce.means_(ranks, [kept[key] for key in common_keys(ranks, keys)])


@contextmanager
def preventing_overflow(tensors: Iterable[Tensor], count: int) -> Iterator[None]:
    """Keep the values whose sum over so many ranks overflows inside. Scripts mask logits with the lowest float."""
    dtypes = (torch.bfloat16, torch.float32, torch.float64)
    wide = [tensor for tensor in tensors if tensor.layout == torch.strided and tensor.dtype in dtypes]
    kept = []
    for tensor, norm in zip(wide, norms(wide), strict=True):
        limit = torch.finfo(tensor.dtype).max / count
        if not norm <= limit:
            is_huge = tensor.abs() > limit
            kept.append((tensor, is_huge, tensor[is_huge]))
    yield
    for tensor, is_huge, values in kept:
        means = tensor[is_huge]
        tensor[is_huge] = torch.where(means.isinf(), values, means)


def check_averageable(model: nn.Module, operation: str) -> None:
    """Check that all ranks call this operation with the same kind of model, and end exchanges in the background.

    Args:
        model: of this rank.
        operation: what the user has called, for messages.

    Raises:
        ValueError: on every rank, when one has no model, or another kind than the others.
    """

    def prepare() -> str:
        if not isinstance(model, nn.Module):
            raise ValueError(f"model must be a torch.nn.Module, but got {type(model).__name__}.")
        reshard(model)
        tensors = [describe(tensor) + describe_sharding(tensor) for tensor in named_averageable(model).values()]
        return f"{operation} of a model with {len(tensors)} tensors: {', '.join(tensors)}"

    ranks = world.current()
    explain = partial(describe_different_buffer, ranks, model, operation)
    with taking_skipped_steps():
        check_operation(ranks, prepare, kind=operation, explain=explain)
    cancel_exchanges()


def describe_different_buffer(ranks: World, model: nn.Module, operation: str) -> str | None:
    """Return an error message that names a buffer whose shape differs between ranks, or None if there is none."""
    shapes = {name: tuple(t.shape) for name, t in named_averageable(model).items() if not isinstance(t, nn.Parameter)}
    shapes_by_rank = ranks.allgather(shapes)
    for rank, others in enumerate(shapes_by_rank):
        for name, shape in shapes_by_rank[0].items():
            if others.get(name, shape) != shape:
                return (
                    f"{operation} cannot average the buffer {name!r}, which has shape {shape} on rank 0 and "
                    f"{others[name]} on rank {rank}. If it is a cache, register it with persistent=False."
                )
    return None


@contextmanager
def averaged(model: nn.Module, batches: Iterable[Any] | None = None) -> Iterator[nn.Module]:
    """Temporarily replace the model with the average of all replicas.

    Inside the block, parameters and floating-point buffers hold `(1/n) sum_i x_i`. With the mean gradient and gossip
    without a graph, the parameters are those of the common model, or the mean of the ranks that have just written to
    them. On exit, each replica is restored bit for bit, so any training inside the block is lost. Frozen parameters
    and buffers that are equal on all ranks are not averaged, and neither are buffers with `persistent=False`.

    Every rank must enter the block. It keeps one extra copy of the trained parameters and the buffers in memory, and
    another copy of the model while it recomputes statistics.

    Args:
        model: The model, with the same architecture on every rank.
        batches: Training inputs of this rank, on the model's device, from which BatchNorm's running statistics are
            recomputed as in `merge`. Some ranks may have none. By default the statistics are averaged, which only
            approximates those of the averaged model.

    Raises:
        ValueError: On every rank, if the architectures differ, or `batches` is empty on all ranks.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> model = nn.BatchNorm1d(2)
        >>> with hvd.averaged(model):
        ...     model.running_var.tolist()
        [1.0, 1.0]

    Sources: Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms? (2017), arXiv:1705.09056;
    Izmailov et al., Averaging Weights Leads to Wider Optima and Better Generalization (2018), arXiv:1803.05407 (the
    statistics).
    """
    with temporary_mean(model, batches):
        yield model


@contextmanager
def temporary_mean(
    model: nn.Module, batches: Iterable[Any] | None = None, keeps_writes: bool = False
) -> Iterator[None]:
    """Do what `averaged` does; with `keeps_writes`, a tensor that is written inside keeps its new values."""
    ranks = world.current()
    check_averageable(model, "hvd.averaged")
    tensors = named_averageable(model)
    parts, constants = split_model(ranks, tensors)
    # Recalibration and forward passes change statistics and counters, which have to come back.
    counters = [norm.num_batches_tracked for norm in batch_norm.layers(model) if norm.num_batches_tracked is not None]
    frozen = {name: entry for name, entry in constants.items() if isinstance(entry[0], nn.Parameter)}
    buffers = [unexpanded(local(tensor)) for name, (tensor, _) in constants.items() if name not in frozen]
    kept = kept_weights_of(model)
    changed = [*chain(*parts.values()), *buffers, *counters, *kept.values()]
    own = [tensor.clone() for tensor in changed]
    places = [] if keeps_writes else list(buffer_places(model))
    entered: list[int] = []
    with ignoring_writes():
        try:
            take_common_values(ranks, model)
            replace_corrupt_buffers(ranks, tensors)
            take_means(ranks, parts, kept)
            with parameters_restored():
                batch_norm.recalibrate(model, batches)
                if keeps_writes:
                    entered = checksums(changed)
                yield
        finally:
            reshard(model)
            for _, held, name, buffer in places:
                # A forward pass may have assigned a new tensor. One of another shape is a cache that has grown.
                if name in held and getattr(held[name], "shape", None) == buffer.shape:
                    held[name] = buffer
            leaving = checksums(changed) if entered else []
            written = {index for index, number in enumerate(leaving) if number != entered[index]}
            with torch.no_grad():
                for index, (tensor, value) in enumerate(zip(changed, own, strict=True)):
                    if index not in written:
                        tensor.copy_(value)
    torch.autograd.graph.increment_version([changed[index] for index in written])
    if not keeps_writes:
        warn_of_changes(frozen)


def buffer_places(model: nn.Module) -> Iterator[tuple[str, dict[str, Tensor | None], str, Tensor]]:
    """Yield each persistent buffer, after its module's name, the dictionary that holds it, and its name there."""
    for prefix, module in model.named_modules():
        held = own_buffers(module)
        for name, buffer in held.items():
            if buffer is not None and name not in non_persistent_buffers(module):
                yield prefix, held, name, buffer


def warn_of_changes(frozen: Mapping[str, tuple[Tensor, int]]) -> None:
    """Warn if one of these parameters no longer has its checksum."""
    numbers = checksums(local(parameter) for parameter, _ in frozen.values())
    for (name, (_, before)), now in zip(frozen.items(), numbers, strict=True):
        if now != before:
            warn_user(
                f"The frozen parameter {name!r} was changed inside hvd.averaged, which keeps no copy of it and cannot "
                "restore it. Undo the change inside the block, or change a copy of the model."
            )
            return


@torch.no_grad()
@without_autocast()
def consensus_distance(model: nn.Module) -> float:
    """Return how far the replicas are from their average. The result is identical on every rank.

    The distance is `sqrt((1/n) sum_i ||x_i - x_mean||^2)` over all parameters, summed in float64. Every rank must call
    this function.

    Source: Kong et al., Consensus Control for Decentralized Deep Learning (2021), arXiv:2102.04828.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.consensus_distance(nn.BatchNorm1d(2))
        0.0
    """
    ranks = world.current()
    check_averageable(model, "hvd.consensus_distance")
    square = torch.zeros((), dtype=torch.float64, device="cpu")
    shards = list(filter(is_sharded, model.parameters()))
    sharding = find_sharding(ranks, shards) if shards else None
    for bucket in buckets_of(model.parameters(), lambda p: (p.dtype, is_sharded(p)), BUCKET_LENGTH):
        peers = sharding.peers if sharding and is_sharded(bucket[0]) else ranks
        dtype = torch.complex128 if bucket[0].is_complex() else torch.float64
        vectors = [local(parameter).detach().flatten().to(bucket[0].device) for parameter in bucket]
        joined = torch.cat(vectors) if len(vectors) > 1 else vectors[0]
        for piece in joined.split(BUCKET_LENGTH):
            value = piece.to(dtype)
            difference = subtract(value, allreduce.mean_(peers, value.clone()))
            # The mean over all ranks below must add up the shards of a replica.
            square += difference.abs().square().sum().cpu() * (ranks.size // peers.size)
    return float(allreduce.mean_(ranks, square).sqrt())


@torch.no_grad()
def merge(model: nn.Module, batches: Iterable[Any] | None = None) -> nn.Module:
    """Permanently replace every replica with the average of all replicas.

    Parameters and floating-point buffers become `(1/n) sum_i x_i`. Each rank then runs its `batches` through the
    averaged model to recompute BatchNorm's statistics, which are pooled across ranks: `m = sum_i c_i m_i/c` and
    `v = sum_i c_i (v_i + m_i^2)/c - m^2`, where a layer has run c_i times on rank i and c times in all.

    A layer that does not run in training mode keeps its averaged statistics. A model in evaluation mode is switched
    with `model.train()` for this, so if you freeze layers with `eval()`, either do so in your model's `train` method or
    call this function while the model is in training mode.

    Every rank must call this function.

    Args:
        model: The model, with the same architecture on every rank.
        batches: Training inputs of this rank, on the model's device. Some ranks may have none. By default the
            statistics of the replicas are averaged. Of a tuple or list, the first item is used. A dict is passed as
            keyword arguments if `forward` has these names.

    Returns:
        `model`, modified in place.

    Raises:
        ValueError: On every rank, if the architectures differ, or `batches` is empty on all ranks.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> model = nn.BatchNorm1d(1)
        >>> hvd.merge(model, [torch.tensor([[1.0], [3.0]])]).running_mean.tolist()
        [2.0]

    Sources: arXiv:2507.06542 (one merge at the end); Izmailov et al., Averaging Weights Leads to Wider Optima and
    Better Generalization (2018), arXiv:1803.05407 (the statistics).
    """
    ranks = world.current()
    check_averageable(model, "hvd.merge")
    named = named_averageable(model)
    take_common_values(ranks, model)
    replace_corrupt_buffers(ranks, named)
    parts, _ = split_model(ranks, named)
    with ExitStack() as stack:
        for peers, tensors in parts.items():
            stack.enter_context(replacing(tensors, peers))
        take_means(ranks, parts, kept_weights_of(model))
    batch_norm.recalibrate(model, batches)
    reshard(model)
    return model


@torch.no_grad()
def copy_mean(world: World, model: nn.Module, count: int) -> None:
    """Make the models of new ranks the mean of those of the others, `x <- (1/count) sum_{i < count} x_i`.

    BatchNorm's statistics are averaged too. Sums are taken in float64.

    Args:
        world: the ranks.
        model: of this rank; it changes on ranks from number `count` on.
        count: the number of ranks whose models are averaged.
    """
    check_averageable(model, "the mean replica")
    for tensor in averageable(model):
        mean = counted_mean(world, tensor, tensor if world.rank < count else None, count)
        if world.rank >= count:
            tensor.copy_(mean)
