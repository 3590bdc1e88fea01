"""One model on many batches at once. A GPU would otherwise wait for the host, which launches every layer per batch."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import batched, groupby
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap

from hvd_gossip.torch import batch_norm
from hvd_gossip.train.backends.computation import autocast
from hvd_gossip.train.backends.totals import LoadedBatch

__all__ = ["VMAP_ERRORS", "alike", "shapes_of", "stacked_moments", "stacked_outputs"]

VMAP_ERRORS = (RuntimeError, TypeError, ValueError)
"""What `vmap` raises for code that it cannot follow."""
type Batching = Callable[[], contextlib.AbstractContextManager[Any]]
"""Returns the context in which `vmap` runs the model."""


def shapes_of(values: Iterable[Any]) -> tuple[Hashable, ...] | None:
    """Return what values must share to be stacked, or None unless they are ordinary tensors."""
    values = list(values)
    if not all(isinstance(value, Tensor) and value.layout == torch.strided and not value.is_nested for value in values):
        return None
    return tuple((value.shape, value.dtype) for value in values)


def alike[T](items: Iterable[T], tensors: Callable[[T], Iterable[Any]], count: int) -> Iterator[tuple[T, ...]]:
    """Yield up to `count` consecutive items whose tensors can be stacked, and other items one by one."""
    for shapes, group in groupby(items, lambda item: shapes_of(tensors(item))):
        yield from batched(group, max(1, count) if shapes else 1)  # noqa: B911


@torch.no_grad()
def stacked_outputs(model: nn.Module, batches: Sequence[LoadedBatch], batching: Batching) -> Tensor | None:
    """Return the outputs for each batch, `[batches, …]`, or None if `vmap` refuses the model."""
    with contextlib.suppress(*VMAP_ERRORS), batching():
        outputs: Tensor = vmap(model)(torch.stack([batch.inputs for batch in batches]))
        return outputs
    return None


class SideBySide(nn.Module):
    """Runs a model on the stacked batches of several replicas, each with running statistics of its own.

    After each call, the model's BatchNorm layers hold the moments of all these replicas together.
    """

    def __init__(self, model: nn.Module, count: int, batching: Batching) -> None:
        super().__init__()
        self.model = model
        self.training = model.training
        self._count = count
        self._batching = batching
        self._statistics: dict[str, Tensor] = {}

    def forward(self, inputs: Tensor) -> None:
        updated = [norm for norm in batch_norm.layers(self.model) if norm.training]
        names = {id(buffer): name for name, buffer in self.model.named_buffers()}
        pairs = [batch_norm.statistics_of(norm)[:2] for norm in updated]
        if not self._statistics:
            self._statistics = {names[id(vector)]: vector.repeat(self._count, 1) for pair in pairs for vector in pair}
        with self._batching():
            vmap(self._run, out_dims=None)(self._statistics, inputs)
        for mean, variance in pairs:
            spread, center = torch.var_mean(self._statistics[names[id(mean)]], dim=0, correction=0)
            mean.copy_(center)
            variance.copy_(spread + self._statistics[names[id(variance)]].mean(dim=0))

    def _run(self, statistics: dict[str, Tensor], inputs: Tensor) -> None:
        functional_call(self.model, statistics, (inputs,))


def stacked_moments(
    model: nn.Module, inputs: Sequence[Sequence[Tensor]], batching: Batching, precision: str
) -> batch_norm.Moments | None:
    """Return the total of `batch_norm.moments` for the inputs of several replicas, or None if `vmap` refuses."""
    count = len(inputs)
    steps = [torch.stack(batches) for batches in zip(*inputs, strict=True)]
    with contextlib.suppress(*VMAP_ERRORS), autocast(steps[0].device, precision):
        seen = batch_norm.moments(SideBySide(model, count, batching), batch_norm.layers(model), steps)
        counts = [count * runs for runs in seen.counts]
        return batch_norm.Moments(count * seen.batches, counts, [count * sums for sums in seen.sums])
    return None
