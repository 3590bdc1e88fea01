"""BatchNorm's statistics of an averaged model, recomputed from data: the mean of statistics is not those of the mean.

Source: Izmailov et al., Averaging Weights Leads to Wider Optima and Better Generalization (2018), arXiv:1803.05407,
section 3.2.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import update_bn

from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.torch.sync_batch_norm import local_statistics
from hvd_gossip.utils.torch_internals import BatchNorm

__all__ = ["assign", "layers", "moments", "recalibrate"]


def layers(model: nn.Module) -> list[BatchNorm]:
    """Return the layers that keep running statistics."""
    return [module for module in model.modules() if isinstance(module, BatchNorm) and module.track_running_stats]


@torch.no_grad()
def moments(model: nn.Module, norms: list[BatchNorm], batches: Iterable[Tensor]) -> tuple[int, list[Tensor]]:
    """Return the number of batches, and for each layer `[2, features]`: their sums of means and second moments.

    `(c m, c (v + m^2))` with c batches, and m and v the means over batches of their means and variances; float64. The
    statistics of the layers are overwritten. The global random generator is left as it was.
    """
    device = next(model.parameters()).device
    with torch.random.fork_rng([device] if device.type == "cuda" else []), local_statistics():
        update_bn(batches, model)
    count, sums = 0, []
    for norm in norms:
        assert norm.running_mean is not None and norm.running_var is not None and norm.num_batches_tracked is not None
        count, mean = int(norm.num_batches_tracked), norm.running_mean.double()
        sums.append(count * torch.stack([mean, norm.running_var.double() + mean**2]))
    return count, sums


@torch.no_grad()
def assign(norms: list[BatchNorm], count: int, sums: list[Tensor]) -> None:
    """Give the layers the statistics of c batches from summed moments: `m = s_1/c` and `v = s_2/c - m^2`."""
    for norm, total in zip(norms, sums, strict=True):
        assert norm.running_mean is not None and norm.running_var is not None and norm.num_batches_tracked is not None
        mean, second = total / count
        norm.running_mean.copy_(mean)
        norm.running_var.copy_(second - mean**2)
        norm.num_batches_tracked.fill_(count)


@torch.no_grad()
def recalibrate(model: nn.Module, batches: Iterable[Tensor] | None) -> None:
    """Recompute the statistics from the batches of all ranks, where the model keeps any and there are batches.

    Raises:
        ValueError: on every rank, when no rank has a batch.
    """
    norms = layers(model)
    if batches is None or not norms:
        return
    ranks = world.current()
    count, sums = moments(model, norms, batches)
    [total] = ranks.allreduce_sum([count], "count its batches")
    ranks.raise_collectively(
        "batches is empty on every rank. Pass at least one batch, or omit the argument." if not total else None
    )
    joined = allreduce.sum_(ranks, torch.cat([layer.to(sums[0].device) for layer in sums], dim=1))
    assign(norms, total, list(joined.split([layer.shape[1] for layer in sums], dim=1)))
