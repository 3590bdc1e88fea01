"""BatchNorm's statistics of an averaged model, recomputed from data: the mean of statistics is not those of the mean.

Source: Izmailov et al., Averaging Weights Leads to Wider Optima and Better Generalization (2018), arXiv:1803.05407,
section 3.2.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.torch.sharded.mesh import is_sharded
from hvd_gossip.torch.sync_batch_norm import local_statistics
from hvd_gossip.utils.batches import Arguments, call_model
from hvd_gossip.utils.model_state import preserved
from hvd_gossip.utils.torch_internals import BatchNorm

__all__ = ["Moments", "assign", "layers", "moments", "recalibrate", "statistics_of", "total"]


class Moments(NamedTuple):
    """What the layers of a model have seen of some data.

    Attributes:
        batches: the number of batches.
        counts: how often each layer has run in training mode. A frozen layer never has, and a shared one more often.
        sums: for each layer, the sums over its runs of the means and of the second moments; float64 `[2, features]`.
    """

    batches: int
    counts: list[int]
    sums: list[Tensor]


def layers(model: nn.Module) -> list[BatchNorm]:
    """Return the layers that update running statistics. A momentum of 0 is one way to freeze them."""
    norms = (module for module in model.modules() if isinstance(module, BatchNorm))
    return [norm for norm in norms if norm.track_running_stats and norm.momentum != 0]


def statistics_of(norm: BatchNorm) -> tuple[Tensor, Tensor, Tensor]:
    """Return the running mean, the running variance and the counter of a layer."""
    assert norm.running_mean is not None and norm.running_var is not None and norm.num_batches_tracked is not None
    return norm.running_mean, norm.running_var, norm.num_batches_tracked


@torch.no_grad()
def moments(model: nn.Module, norms: list[BatchNorm], batches: Iterable[Any]) -> Moments:
    """Run the model in training mode, and return what its layers see. The model and PyTorch's generator are restored.

    Args:
        model: if it is in training mode, layers that are in evaluation mode stay so.
        norms: its layers.
        batches: its inputs.
    """
    device = next(model.parameters()).device
    forked = torch.random.fork_rng([device] if device.type == "cuda" else [])
    with forked, local_statistics(), preserved(model, filter(is_sharded, model.parameters())):
        was_training = model.training
        if not was_training:
            model.train()
        for norm in norms:
            # A frozen layer normalizes with its statistics, which the layers behind it depend on.
            if norm.training:
                norm.reset_running_stats()
                norm.momentum = None
            statistics_of(norm)[2].zero_()
        count = 0
        for inputs in batches:
            call_model(model, model, inputs)
            count += 1
        if not was_training:
            # TorchScript keeps its mode where `preserved` does not see it.
            model.eval()
        counts = []
        sums = []
        for mean, variance, counter in map(statistics_of, norms):
            counts.append(int(counter))
            sums.append(counts[-1] * torch.stack([mean.double(), variance.double() + mean.double() ** 2]))
    return Moments(count, counts, sums)


def total(parts: Sequence[Moments]) -> Moments:
    """Return the moments of all the data that several replicas have seen."""
    counts = [sum(layer) for layer in zip(*(part.counts for part in parts), strict=True)]
    sums = [torch.stack(layer).sum(dim=0) for layer in zip(*(part.sums for part in parts), strict=True)]
    return Moments(sum(part.batches for part in parts), counts, sums)


@torch.no_grad()
def assign(norms: list[BatchNorm], seen: Moments) -> None:
    """Set `m = s_1/c` and `v = s_2/c - m^2` in each layer that has run c > 0 times. The others are not changed."""
    for norm, count, sums in zip(norms, seen.counts, seen.sums, strict=True):
        if count:
            running_mean, running_var, counter = statistics_of(norm)
            mean, second = sums / count
            running_mean.copy_(mean)
            running_var.copy_((second - mean**2).clamp(min=0))
            counter.fill_(count)


def inputs_of(batch: Any) -> Any:
    """Return the inputs of a batch. As in PyTorch's `update_bn`, these are the first item of a list or a tuple."""
    is_sequence = isinstance(batch, list | tuple) and not isinstance(batch, Arguments | nn.utils.rnn.PackedSequence)
    return batch[0] if is_sequence else batch


@torch.no_grad()
def recalibrate(model: nn.Module, batches: Iterable[Any] | None) -> None:
    """Recompute the statistics from the batches of all ranks, where the model keeps any and there are batches.

    Raises:
        ValueError: on every rank, when no rank has a batch.
    """
    norms = layers(model)
    if batches is None or not norms:
        return
    ranks = world.current()
    own = moments(model, norms, map(inputs_of, batches))
    count, *counts = ranks.allreduce_sum([own.batches, *own.counts], "count its batches")
    ranks.raise_collectively(
        "batches is empty on every rank. Pass at least one batch, or omit the argument." if not count else None
    )
    joined = allreduce.sum_(ranks, torch.cat([layer.to(own.sums[0].device) for layer in own.sums], dim=1))
    assign(norms, Moments(count, counts, list(joined.split([layer.shape[1] for layer in own.sums], dim=1))))
