"""Evaluation of every replica and of their mean on the test set, on ranks and stacked in the simulator."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import vmap

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.sim import Stack
from hvd_gossip.sim.stack import recurrent_module
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.validation import SelectedSamples, evaluated_on, fixed_subset
from hvd_gossip.torch import batch_norm
from hvd_gossip.train.backends.computation import AUTOCAST_DTYPES, Computation, autocast
from hvd_gossip.train.backends.loading import Batch, BatchKey, Loader
from hvd_gossip.train.backends.shards import Shards
from hvd_gossip.train.interruptions import StopCheck
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records.entries import Evaluation
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils import accelerator

__all__ = ["Evaluator", "averaged_model", "batch_totals", "count_replica_samples", "means", "test_batches", "totals"]

BATCH_SIZE = 128
CHUNK_SAMPLES = 1024
"""Replicas are evaluated together until they have so many samples."""
CHUNK_NUMBERS = 1 << 22
"""More of them are, until their modules have returned so many numbers."""


def test_batches(count: int, size: int = 1, rank: int = 0) -> Iterable[list[int]]:
    """Return the indices of the samples that a process evaluates of `count`, in batches."""
    # Whole batches are dealt: a loss with weights of classes depends on which samples share a batch.
    starts = range(0, count, BATCH_SIZE)[rank::size]
    return (list(range(start, min(start + BATCH_SIZE, count))) for start in starts)


def count_replica_samples(config: TrainConfig, task: Task) -> int:
    """Return on how many test samples a single replica is evaluated, if it is."""
    assert config.n
    count = len(task.test)
    return min(count, max(BATCH_SIZE, count // config.n)) if config.evaluate == "sample" else count


def totals(model: nn.Module, task: Task, device: torch.device, size: int = 1, rank: int = 0) -> Tensor:
    """Return sums of loss and metric over the test set, or a process's part of it, and the samples; float64 `[3]`."""
    batches = map(task.test.__getitems__, test_batches(len(task.test), size, rank))
    return model_totals(model, task, ((inputs.to(device), targets.to(device)) for inputs, targets in batches))


@torch.no_grad()
def model_totals(model: nn.Module, task: Task, batches: Iterable[Batch], precision: str = "fp32") -> Tensor:
    """Return the sum of `batch_totals` in main memory. The host waits for a GPU only at the end."""
    model.eval()
    device = next(model.parameters()).device
    sums = None
    for inputs, targets in batches:
        with autocast(device, precision):
            found = batch_totals(task, widened(model(inputs), precision), targets)
        sums = found if sums is None else sums.add_(found)
    return torch.zeros(3, dtype=torch.float64) if sums is None else sums.cpu()


def widened(outputs: Any, precision: str) -> Any:
    """Return the outputs of a pass under autocast in float32, which a metric expects."""
    is_narrow = isinstance(outputs, Tensor) and outputs.dtype == AUTOCAST_DTYPES.get(precision)
    return outputs.float() if is_narrow else outputs


def batch_totals(task: Task, outputs: Tensor, targets: Tensor) -> Tensor:
    """Return sums of loss and metric over a batch, and its samples; float64 `[3]` on the device of the loss."""
    loss = task.loss(outputs, targets).double().reshape(())
    score = task.metric.per_sample(outputs, targets).double().sum().to(loss.device)
    return torch.stack([loss * len(targets), score, torch.full_like(loss, len(targets))])


def means(task: Task, sums: Sequence[float]) -> tuple[float, float]:
    """Return loss and metric from `totals`."""
    loss, score, samples = sums
    return loss / samples, float(task.metric.finish(score / samples))


class Evaluator:
    """Evaluates the averaged model on the whole test set, and the replicas on the same or on a common sample of it.

    Args:
        setup: of the run.
        loader: reads the batches.
        shards: has the training data for BatchNorm's statistics of the averaged model.
        computation: has the precision.
        device: of the replicas.
    """

    def __init__(
        self, setup: Setup, loader: Loader, shards: Shards, computation: Computation, device: torch.device
    ) -> None:
        self._task = self._sampled_task = task = setup.task
        self._loader = loader
        self._shards = shards
        self._precision = computation.precision
        self._is_plain = computation.is_plain
        self._uploads = accelerator.Uploads(device)
        self._sample = np.arange(count_replica_samples(setup.config, task))
        if len(self._sample) < len(task.test):
            # Test sets are often sorted by class. One sample for all epochs and runs keeps them comparable.
            self._sample = fixed_subset(len(task.test), len(self._sample))
            self._sampled_task = evaluated_on(task, SelectedSamples(task.test, torch.from_numpy(self._sample)))

    def of_ranks(self, model: nn.Module, ranks: World, epoch: int, each: bool, check: StopCheck) -> Evaluation:
        """Evaluate the averaged model in parts on all ranks, and with `each` also every rank's own replica."""
        size = ranks.size
        was_training = model.training
        with check.sharing_errors():
            inputs, sample, part = self._load(model, epoch, each, size, ranks.rank)
            calibration = list(chain.from_iterable(inputs))
            own = model_totals(model, self._sampled_task, check.over(sample), self._precision)
            with hvd.averaged(model, check.over(calibration)):
                sums = allreduce.sum_(ranks, model_totals(model, self._task, check.over(part), self._precision))
        model.train(was_training)
        replicas = ranks.allgather(own.tolist()) if each else []
        if ranks.size < size:
            # The part of a rank that has died is missing.
            return self.of_ranks(model, ranks, epoch, each, check)
        return self._result(sums, replicas)

    def of_stack(self, stack: Stack, epoch: int, each: bool, check: StopCheck) -> Evaluation:
        """Evaluate the mean of simulated replicas, and with `each` also every replica."""
        stack.model.eval()
        inputs, sample, whole = self._load(stack.model, epoch, each)
        model = averaged_model(stack, map(check.over, inputs))
        is_batched = self._is_plain and not recurrent_module(stack.model)
        replicas = stacked_totals(stack, self._sampled_task, sample, check, self._precision, is_batched)
        sums = model_totals(model, self._task, check.over(whole), self._precision)
        return self._result(sums, replicas.tolist() if each else [])

    def totals(self, model: nn.Module, size: int = 1, rank: int = 0) -> Tensor:
        """Return the totals of one model over the test set, or over a process's part of it."""
        loaded = self._loader.load(map(BatchKey, test_batches(len(self._task.test), size, rank)))
        return model_totals(model, self._task, map(self._upload, loaded), self._precision)

    def _load(
        self, model: nn.Module, epoch: int, each: bool, size: int = 1, rank: int = 0
    ) -> tuple[Iterable[list[Tensor]], Iterator[Batch], Iterator[Batch]]:
        """Return each replica's inputs for BatchNorm, the sample and this process's part, to be used in this order.

        In a large job, each of them is a single batch. One pass lets different workers read them at the same time.
        """
        has_statistics = bool(batch_norm.layers(model))
        first = self._shards.first_keys(epoch) if has_statistics else ()
        sample = [self._sample[positions].tolist() for positions in test_batches(len(self._sample) if each else 0)]
        part = test_batches(len(self._task.test), size, rank)
        loaded = self._loader.load(chain(first, map(BatchKey, chain(sample, part))))
        inputs = self._shards.first_inputs(epoch, loaded) if has_statistics else ()
        uploaded = map(self._upload, loaded)
        return inputs, islice(uploaded, len(sample)), uploaded

    def _upload(self, batch: Batch) -> Batch:
        return self._uploads.copy(batch[0]), self._uploads.copy(batch[1])

    def _result(self, sums: Tensor, replicas: list[list[float]]) -> Evaluation:
        results = [means(self._sampled_task, own) for own in replicas]
        losses = [loss for loss, _ in results]
        scores = [score for _, score in results]
        return Evaluation(*means(self._task, sums.tolist()), losses, scores, len(self._task.test), len(self._sample))


@torch.no_grad()
def stacked_totals(
    stack: Stack,
    task: Task,
    batches: Iterable[Batch],
    check: StopCheck,
    precision: str = "fp32",
    is_batched: bool = True,
) -> Tensor:
    """Return the sum of `batch_totals` for each replica, `[n, 3]`; with `is_batched`, several are computed at once."""
    device = stack.buffers[0].device
    sums = torch.zeros(stack.n, 3, dtype=torch.float64, device=device)
    length = 0 if is_batched else 1
    for inputs, targets in batches:
        length = length or chunk_length(stack, inputs)
        for start in check.over(range(0, stack.n, length)):
            rows = slice(start, start + length)
            with autocast(device, precision):
                sums[rows] += totals_of_rows(task, outputs_of(stack, rows, inputs, precision), targets).to(device)
    return sums.cpu()


def chunk_length(stack: Stack, inputs: Tensor) -> int:
    """Return how many replicas are evaluated together: more of a model whose modules return few numbers."""
    sizes = [inputs.numel()]

    def count(_: nn.Module, __: Any, output: Any) -> None:
        sizes.append(output.numel() if isinstance(output, Tensor) else CHUNK_NUMBERS)

    with contextlib.ExitStack() as hooks:
        # A module of TorchScript takes no hooks.
        if any(isinstance(module, torch.jit.ScriptModule) for module in stack.model.modules()):
            sizes.append(CHUNK_NUMBERS)
        else:
            for module in stack.model.modules():
                hooks.enter_context(module.register_forward_hook(count))
            stack.call(stack.point(0), stack.module_buffers_of(0), inputs)
    least = max(1, CHUNK_SAMPLES // len(inputs))
    # What a model computes outside of modules is not counted, hence the upper limit.
    return min(max(least, CHUNK_NUMBERS // sum(sizes)), 8 * least)


def outputs_of(stack: Stack, rows: slice, inputs: Tensor, precision: str) -> Iterable[Any]:
    """Return the outputs of some replicas; one by one where they are no single tensor, or vmap refuses the model."""
    with contextlib.suppress(RuntimeError, TypeError, ValueError):
        if rows.stop - rows.start > 1 and isinstance(outputs := stack.outputs(rows, inputs), Tensor):
            return outputs
    single = (stack.call(stack.point(i), stack.module_buffers_of(i), inputs) for i in range(stack.n)[rows])
    return (widened(outputs, precision) for outputs in single)


def totals_of_rows(task: Task, outputs: Iterable[Any], targets: Tensor) -> Tensor:
    """Return `batch_totals` of several replicas; one by one where they are few, or vmap refuses loss or metric."""
    if isinstance(outputs, Tensor) and len(outputs) > CHUNK_SAMPLES // BATCH_SIZE:
        with contextlib.suppress(RuntimeError, TypeError, ValueError):
            losses, scores = vmap(lambda own: (task.loss(own, targets), task.metric.per_sample(own, targets)))(outputs)
            counts = torch.full((len(outputs),), len(targets), dtype=torch.float64, device=losses.device)
            return torch.stack([losses.flatten() * counts, scores.double().flatten(1).sum(1), counts], 1)
    return torch.stack([batch_totals(task, output, targets) for output in outputs])


def averaged_model(stack: Stack, inputs: Iterable[Iterable[Tensor]]) -> nn.Module:
    """Return the mean of the replicas, with BatchNorm's statistics recomputed from the data of all."""
    model = stack.averaged()
    if layers := batch_norm.layers(model):
        moments = [batch_norm.moments(model, layers, batches) for batches in inputs]
        by_layer = zip(*(sums for _, sums in moments), strict=True)
        sums = [torch.stack(list(replicas)).sum(dim=0) for replicas in by_layer]
        batch_norm.assign(layers, sum(count for count, _ in moments), sums)
    return model
