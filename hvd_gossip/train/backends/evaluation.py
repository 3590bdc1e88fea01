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
from hvd_gossip.tasks.datasets import targets_of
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
from hvd_gossip.utils.batches import call_model, copy_batch, count_samples, map_tensors, on_device, tensors_of
from hvd_gossip.utils.model_state import preserved
from hvd_gossip.utils.seeding import Purpose

__all__ = ["Evaluator", "batch_totals", "count_replica_samples", "means", "test_batches", "totals"]

BATCH_SIZE = 128
CHUNK_SAMPLES = 1024
"""Replicas are evaluated together until they have so many samples."""
CHUNK_NUMBERS = 1 << 22
"""More of them are, until their modules have returned so many numbers."""


def test_batches(task: Task, size: int = 1, rank: int = 0) -> Iterable[list[int]]:
    """Return the indices of the test samples that one of `size` processes evaluates, in batches."""
    count = len(task.test)
    length = task.test_batch_size or BATCH_SIZE
    # Whole batches are dealt: a loss with weights of classes depends on which samples share a batch.
    starts = range(0, count, length)[rank::size]
    return (list(range(start, min(start + length, count))) for start in starts)


def count_replica_samples(config: TrainConfig, task: Task) -> int:
    """Return on how many test samples a single replica is evaluated, if it is."""
    assert config.n
    count = len(task.test)
    return min(count, max(BATCH_SIZE, count // config.n)) if config.evaluate == "sample" else count


def totals(model: nn.Module, task: Task, device: torch.device, size: int = 1, rank: int = 0) -> Tensor:
    """Return sums of loss and metric over the test set, or a process's part of it, and the samples; float64 `[3]`."""
    batches = map(task.test.__getitems__, test_batches(task, size, rank))
    return model_totals(model, task, (on_device(batch, device) for batch in batches))


@torch.no_grad()
def model_totals(model: nn.Module, task: Task, batches: Iterable[Batch], precision: str = "fp32") -> Tensor:
    """Return the sum of `batch_totals` in main memory. The host waits for a GPU only at the end."""
    model.eval()
    device = next(model.parameters()).device
    sums = None
    for inputs, targets in batches:
        with autocast(device, precision):
            outputs = widened(call_model(model, model, inputs), precision)
            found = batch_totals(task, outputs, targets_of(inputs, targets))
        sums = found if sums is None else sums.add_(found)
    return torch.zeros(3, dtype=torch.float64) if sums is None else sums.cpu()


def widened(outputs: Any, precision: str) -> Any:
    """Return the outputs of a pass under autocast in float32, which a metric expects."""
    narrow = AUTOCAST_DTYPES.get(precision)
    if narrow is None:
        return outputs
    return map_tensors(lambda value: value.float() if getattr(value, "dtype", None) == narrow else value, outputs)


def batch_totals(task: Task, outputs: Any, targets: Any) -> Tensor:
    """Return sums of loss and metric over a batch, and its samples; float64 `[3]` on the device of the loss."""
    loss = task.loss(outputs, targets).double().reshape(())
    score = task.metric.per_sample(outputs, targets).double().sum().to(loss.device)
    count = count_samples(targets)
    return torch.stack([loss * count, score, torch.full_like(loss, count)])


def means(task: Task, sums: Sequence[float]) -> tuple[float, float]:
    """Return loss and metric from `totals`."""
    loss, score, samples = sums
    return loss / samples, float(task.metric.finish(score / samples))


class Evaluator:
    """Evaluates the averaged model on the whole test set, and the replicas on the same or on a common sample of it.

    An evaluation leaves no trace in the buffers and attributes of a model.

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
        self._seeds = setup.seeds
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
            with preserved(model, model.parameters()), self._seeds.use(Purpose.TEST):
                own = model_totals(model, self._sampled_task, check.over(sample), self._precision)
            model.eval()
            batches = zip(self.seeded(check.over(calibration), ranks.rank, epoch))
            with preserved(model, model.parameters()), hvd.averaged(model, batches):
                sums = allreduce.sum_(ranks, self._totals_of(model, check.over(part)))
        model.train(was_training)
        replicas = ranks.allgather(own.tolist()) if each else []
        if ranks.size < size:
            # The part of a rank that has died is missing.
            return self.of_ranks(model, ranks, epoch, each, check)
        return self._result(sums, replicas)

    def of_stack(self, stack: Stack, epoch: int, each: bool, check: StopCheck) -> Evaluation:
        """Evaluate the mean of simulated replicas, and with `each` also every replica."""
        stack.train(False)
        inputs, sample, whole = self._load(stack.model, epoch, each)
        with stack.use_mean() as model:
            seen = self.moments(model, map(check.over, inputs), epoch)
        is_batched = self._is_plain and not recurrent_module(stack.model)
        with stack.preserved(), self._seeds.use(Purpose.TEST):
            replicas = stacked_totals(stack, self._sampled_task, sample, check, self._precision, is_batched)
        with stack.use_mean() as model:
            batch_norm.assign(batch_norm.layers(model), seen)
            sums = self._totals_of(model, check.over(whole))
        return self._result(sums, replicas.tolist() if each else [])

    def moments(self, model: nn.Module, inputs: Iterable[Iterable[Any]], epoch: int) -> batch_norm.Moments:
        """Return what the BatchNorm layers of an averaged model see of each replica's inputs."""
        layers = batch_norm.layers(model)
        each = enumerate(inputs if layers else ())
        return batch_norm.total(
            [batch_norm.moments(model, layers, self.seeded(own, rank, epoch)) for rank, own in each]
        )

    def seeded(self, inputs: Iterable[Any], rank: int, epoch: int) -> Iterator[Any]:
        """Yield a replica's inputs for BatchNorm, each with its own random numbers until the next one is taken."""
        for step, batch in enumerate(inputs):
            with self._seeds.use(Purpose.CALIBRATION, rank, epoch, step):
                yield batch

    def merge(self, model: nn.Module, epoch: int, check: StopCheck) -> Tensor:
        """Give the mean of all replicas BatchNorm's statistics of the whole training set, and return its totals."""
        seen = self.moments(model, map(check.over, self._shards.all_inputs(epoch)), epoch)
        batch_norm.assign(batch_norm.layers(model), seen)
        return self.totals(model)

    def totals(self, model: nn.Module, size: int = 1, rank: int = 0) -> Tensor:
        """Return the totals of one model over the test set, or over a process's part of it."""
        loaded = self._loader.load(map(BatchKey, test_batches(self._task, size, rank)))
        with preserved(model, model.parameters()):
            return self._totals_of(model, map(self._upload, loaded))

    def _totals_of(self, model: nn.Module, batches: Iterable[Batch]) -> Tensor:
        with self._seeds.use(Purpose.TEST):
            return model_totals(model, self._task, batches, self._precision)

    def _load(
        self, model: nn.Module, epoch: int, each: bool, size: int = 1, rank: int = 0
    ) -> tuple[Iterable[list[Any]], Iterator[Batch], Iterator[Batch]]:
        """Return each replica's inputs for BatchNorm, the sample and this process's part, to be used in this order.

        In a large job, each of them is a single batch. One pass lets different workers read them at the same time.
        """
        has_statistics = bool(batch_norm.layers(model))
        first = self._shards.first_keys(epoch) if has_statistics else ()
        sample = [self._sample[positions].tolist() for positions in test_batches(self._sampled_task)] if each else []
        part = test_batches(self._task, size, rank)
        loaded = self._loader.load(chain(first, map(BatchKey, chain(sample, part))))
        inputs = self._shards.first_inputs(epoch, loaded) if has_statistics else ()
        uploaded = map(self._upload, loaded)
        return inputs, islice(uploaded, len(sample)), uploaded

    def _upload(self, batch: Batch) -> Batch:
        inputs, targets = batch
        return map_tensors(self._uploads.copy, inputs), map_tensors(self._uploads.copy, targets)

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
    length = 0 if is_batched and stack.n > 1 else 1
    template = stack.template()
    for inputs, given in batches:
        targets = targets_of(inputs, given)
        length = length or chunk_length(stack, inputs)
        for start in check.over(range(0, stack.n, length)):
            rows = slice(start, start + length)
            if length > 1 and (outputs := batched_outputs(stack, rows, inputs)) is not None:
                sums[rows] += totals_of_rows(task, outputs, copy_batch(targets)).to(device)
                continue
            for index in range(stack.n)[rows]:
                own = copy_batch(inputs)
                with stack.use(index, template) as model, autocast(device, precision):
                    found = widened(call_model(model, model, own), precision)
                    sums[index] += batch_totals(task, found, targets_of(own, copy_batch(given))).to(device)
    return sums.cpu()


@torch.no_grad()
def chunk_length(stack: Stack, inputs: Any) -> int:
    """Return how many replicas are evaluated together: more of a model whose modules return few numbers.

    This is 1 if the model changes its attributes, or if `vmap` does not give a replica the outputs that it has alone.
    """
    tensors = tensors_of(inputs)
    sizes = [tensor.numel() for tensor in tensors]

    def count(_: nn.Module, __: Any, output: Any) -> None:
        sizes.append(output.numel() if isinstance(output, Tensor) else CHUNK_NUMBERS)

    with stack.preserved(), contextlib.ExitStack() as hooks:
        # A module of TorchScript takes no hooks.
        if any(isinstance(module, torch.jit.ScriptModule) for module in stack.model.modules()):
            sizes.append(CHUNK_NUMBERS)
        else:
            for module in stack.model.modules():
                hooks.enter_context(module.register_forward_hook(count))
        with stack.use(0) as model:
            alone = call_model(model, model, copy_batch(inputs))
        hooks.close()
        if any(stack.changes) or not isinstance(alone, Tensor) or not tensors:
            return 1
    with stack.preserved():
        stack.has_lost_assignment = False
        together = batched_outputs(stack, slice(0, 1), inputs)
    if together is None or stack.has_lost_assignment or not is_close(together[0], alone):
        return 1
    least = max(1, CHUNK_SAMPLES // max(1, count_samples(tensors[0])))
    # What a model computes outside of modules is not counted, hence the upper limit.
    return min(max(least, CHUNK_NUMBERS // sum(sizes)), 8 * least)


def is_close(first: Tensor, second: Tensor, tolerance: float = 1e-4) -> bool:
    """Return whether two results differ by no more than rounding, relative to their largest value."""
    size = float(second.abs().nan_to_num(0, 0, 0).max()) if second.numel() else 0.0
    return first.shape == second.shape and torch.allclose(first, second, rtol=0, atol=tolerance * size, equal_nan=True)


def batched_outputs(stack: Stack, rows: slice, inputs: Any) -> Tensor | None:
    """Return the outputs of some replicas, or None if they are no single tensor or `vmap` refuses the model."""
    with contextlib.suppress(RuntimeError, TypeError, ValueError):
        if isinstance(outputs := stack.outputs(rows, copy_batch(inputs)), Tensor):
            return outputs
    return None


def totals_of_rows(task: Task, outputs: Tensor, targets: Any) -> Tensor:
    """Return `batch_totals` of several replicas; one by one where they are few, or vmap refuses loss or metric."""
    if len(outputs) > CHUNK_SAMPLES // BATCH_SIZE:
        with contextlib.suppress(RuntimeError, TypeError, ValueError):
            losses, scores = vmap(lambda own: (task.loss(own, targets), task.metric.per_sample(own, targets)))(outputs)
            counts = torch.full((len(outputs),), count_samples(targets), dtype=torch.float64, device=losses.device)
            return torch.stack([losses.flatten() * counts, scores.double().flatten(1).sum(1), counts], 1)
    return torch.stack([batch_totals(task, output, copy_batch(targets)) for output in outputs])
