"""Evaluation of every replica and of their mean on the test set, on ranks and stacked in the simulator."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, islice
from operator import itemgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import vmap

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.sim import Stack
from hvd_gossip.sim.stack import recurrent_module
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.datasets import targets_of
from hvd_gossip.tasks.metrics import first_only
from hvd_gossip.tasks.validation import SelectedSamples, evaluated_on, fixed_subset
from hvd_gossip.torch import batch_norm
from hvd_gossip.train.backends.computation import AUTOCAST_DTYPES, Computation, autocast
from hvd_gossip.train.backends.loading import Batch, BatchKey, Loader
from hvd_gossip.train.backends.scored_ranks import ScoredRanks
from hvd_gossip.train.backends.shards import Shards
from hvd_gossip.train.backends.stacked_batches import VMAP_ERRORS, alike, stacked_moments, stacked_outputs
from hvd_gossip.train.backends.totals import LoadedBatch, Totals, batch_totals, can_be_divided, count_sums
from hvd_gossip.train.interruptions import StopCheck
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records.entries import Evaluation, Scores
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.batches import call_model, copy_batch, map_tensors, on_device, tensors_of
from hvd_gossip.utils.model_state import preserved
from hvd_gossip.utils.seeding import Purpose, Seeds, seeded

__all__ = ["Evaluator", "count_replica_samples", "evaluate", "is_close", "read_batch", "test_batches", "widened"]

BATCH_SIZE = 128
CHUNK_SAMPLES = 1024
"""Replicas are evaluated together until they have so many samples."""
CHUNK_NUMBERS = 1 << 22
"""More of them are, until their modules have returned so many numbers."""
ROUNDINGS = 8
"""Two ways to compute the outputs on a GPU may differ by this many roundings of the largest one."""
UNSEEDED = Seeds()


def test_batches(task: Task, size: int = 1, rank: int = 0) -> Iterable[list[int]]:
    """Return the indices of the test samples that one of `size` processes evaluates, in batches."""
    count = len(task.test)
    length = task.test_batch_size or BATCH_SIZE
    # Whole batches are dealt: a loss with weights of classes depends on which samples share a batch.
    starts = range(0, count, length)
    parts = size if can_be_divided(task) else 1
    # The parts follow each other, so that merged states have the order of the test set. The first is never empty.
    starts = starts[-(-len(starts) * rank // parts) : -(-len(starts) * (rank + 1) // parts)]
    return (list(range(start, min(start + length, count))) for start in starts)


def count_replica_samples(config: TrainConfig, task: Task) -> int:
    """Return on how many test samples a single replica is evaluated, if it is."""
    assert config.n
    count = len(task.test)
    return min(count, max(BATCH_SIZE, count // config.n)) if config.evaluate == "sample" else count


def evaluate(
    model: nn.Module, task: Task, device: torch.device, size: int = 1, rank: int = 0, precision: str = "fp32"
) -> Totals:
    """Evaluate a model on the test set, or on a process's part of it, without a loader."""
    parts = test_batches(task, size, rank)
    return model_totals(model, task, (read_batch(task, indices, device) for indices in parts), precision)


def read_batch(task: Task, indices: list[int], device: torch.device) -> LoadedBatch:
    """Return some test samples on a device."""
    inputs, targets = on_device(task.test.__getitems__(indices), device)
    return LoadedBatch(inputs, targets, indices)


@torch.no_grad()
def model_totals(
    model: nn.Module, task: Task, batches: Iterable[LoadedBatch], precision: str = "fp32", seeds: Seeds = UNSEEDED
) -> Totals:
    """Evaluate a model on some batches, without waiting for a GPU."""
    model.eval()
    found = Totals(task, next(model.parameters()).device)
    for batch in batches:
        add_batch(found, model, batch, precision, seeds)
    return found


def add_batch(found: Totals, model: nn.Module, batch: LoadedBatch, precision: str, seeds: Seeds) -> None:
    """Evaluate one batch, with random numbers that do not depend on how ranks divide the test set."""
    targets = targets_of(batch.inputs, batch.targets)
    with seeds.use(Purpose.TEST, batch.indices[0], len(batch.indices), -1):
        with autocast(found.sums.device, precision):
            outputs = widened(call_model(model, model, batch.inputs), precision)
            found.update_sums(outputs, targets, len(batch.indices))
        found.update_objects(outputs, targets)


def widened(outputs: Any, precision: str) -> Any:
    """Return the outputs of a pass under autocast in float32, which a metric expects."""
    narrow = AUTOCAST_DTYPES.get(precision)
    if narrow is None:
        return outputs
    return map_tensors(lambda value: value.float() if getattr(value, "dtype", None) == narrow else value, outputs)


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
        self._task = task = setup.task
        self._sampled_task = dataclasses.replace(task, metric=first_only(task.metric))
        self._seeds = setup.seeds._replace(device=device)
        self._unscored = setup.unscored
        self._loader = loader
        self._shards = shards
        self._precision = computation.precision
        self._is_plain = computation.is_plain
        self._has_batched: bool | None = None
        self._batch_size = setup.config.data.batch_size or 1
        self._device = device
        self._uploads = accelerator.Uploads(device)
        self._sample = np.arange(count_replica_samples(setup.config, task))
        if len(self._sample) < len(task.test):
            # Test sets are often sorted by class. One sample for all epochs and runs keeps them comparable.
            self._sample = fixed_subset(len(task.test), len(self._sample))
            sample = SelectedSamples(task.test, torch.from_numpy(self._sample))
            self._sampled_task = evaluated_on(self._sampled_task, sample)

    def of_ranks(self, model: nn.Module, ranks: World, epoch: int, each: bool, check: StopCheck) -> Evaluation:
        """Evaluate the averaged model in parts on all ranks, and with `each` also every scored rank's own replica."""
        size = ranks.size
        self._shards.divide_among(size, ranks.rank)
        was_training = model.training
        is_scored = ranks.rank not in self._unscored
        averaging = ScoredRanks(ranks, self._unscored).averaged if self._unscored else hvd.averaged
        with check.sharing_errors():
            inputs, sample, part = self._load(model, epoch, each, size, ranks.rank)
            calibration = list(chain.from_iterable(inputs))
            # A metric may refuse the outputs of a model that has diverged. The part comes after the sample.
            own_batches = (batch for batch in check.over(sample) if is_scored)
            with preserved(model, model.parameters()):
                own = model_totals(model, self._sampled_task, own_batches, self._precision, self._seeds)
            model.eval()
            batches = zip(self.seeded(check.over(calibration), ranks.rank, epoch))
            with preserved(model, model.parameters()), averaging(model, batches):
                found = self._totals_of(model, check.over(part))
        model.train(was_training)
        compute = own.compute if is_scored else lambda: None
        replicas = ranks.allgather(ranks.run_collectively(compute)) if each else []
        if (averaged := found.compute_on(ranks, size)) is None:
            # The part of a rank that has died is missing.
            return self.of_ranks(model, ranks, epoch, each, check)
        return Evaluation(averaged, list(filter(None, replicas)))

    def of_common_model(self, model: nn.Module, ranks: World) -> Scores:
        """Evaluate in parts a model that is the same on all ranks."""
        # The replicas are gone by now, so a signal does not end this.
        check = StopCheck(ranks)
        scores = None
        # The part of a rank that dies meanwhile is missing.
        while scores is None:
            size = ranks.size
            with check.sharing_errors(), preserved(model, model.parameters()):
                found = self._totals_of(model, check.over(self._load_part(size, ranks.rank)))
            scores = found.compute_on(ranks, size)
        return scores

    def of_stack(self, stack: Stack, epoch: int, each: bool, check: StopCheck) -> Evaluation:
        """Evaluate the mean of simulated replicas, and with `each` also every replica."""
        stack.train(False)
        inputs, sample, whole = self._load(stack.model, epoch, each)
        with stack.use_mean() as model:
            seen = self.moments(model, map(check.over, inputs), epoch)
        length = None if self._is_plain and not recurrent_module(stack.model) else 1
        with stack.preserved():
            replicas = stacked_totals(stack, self._sampled_task, sample, check, self._precision, length, self._seeds)
        with stack.use_mean() as model:
            batch_norm.assign(batch_norm.layers(model), seen)
            averaged = self._totals_of(model, check.over(whole)).compute()
        return Evaluation(averaged, [own.compute() for own in replicas] if each else [])

    def of_stack_on_gpu(self, stack: Stack, epoch: int, each: bool, check: StopCheck, samples: int) -> Evaluation:
        """Do `of_stack` in few passes of up to this many samples, for a model that `vmap` can train."""
        stack.train(False)
        if not self._can_batch(stack):
            return self.of_stack(stack, epoch, each, check)
        count = max(1, samples // (self._task.test_batch_size or BATCH_SIZE))
        inputs, sample, whole = self._load(stack.model, epoch, each)
        with stack.use_mean() as model:
            seen = self._stacked_moments(model, check.over(inputs), epoch, stack, samples)
        with stack.preserved():
            replicas = stacked_totals(stack, self._sampled_task, sample, check, self._precision, count, self._seeds)
        with stack.use_mean() as model:
            batch_norm.assign(batch_norm.layers(model), seen)
            averaged = self._stacked_totals(model, check.over(whole), stack, count).compute()
        return Evaluation(averaged, [own.compute() for own in replicas] if each else [])

    def _can_batch(self, stack: Stack) -> bool:
        """Return whether `vmap` also follows the model in evaluation mode. As for gradients, one trial tells."""
        if self._has_batched is None:
            with seeded(0, device=self._device), autocast(self._device, self._precision):
                batch = read_batch(self._task, next(iter(test_batches(self._task))), self._device)
                # A GPU computes in TF32 at best, which is as precise as float16.
                tolerance = ROUNDINGS * torch.finfo(AUTOCAST_DTYPES.get(self._precision, torch.float16)).eps
                self._has_batched = chunk_length(stack, batch.inputs, 1, tolerance) > 1
        return self._has_batched

    def _stacked_moments(
        self, model: nn.Module, inputs: Iterable[list[Any]], epoch: int, stack: Stack, samples: int
    ) -> batch_norm.Moments:
        layers = batch_norm.layers(model)
        count = samples // self._batch_size
        parts = []
        for group in alike(enumerate(inputs), itemgetter(1), count):
            stacked = [own for _, own in group]
            if len(group) > 1 and (seen := stacked_moments(model, stacked, stack.batching, self._precision)):
                parts.append(seen)
            else:
                parts += [batch_norm.moments(model, layers, self.seeded(own, rank, epoch)) for rank, own in group]
        return batch_norm.total(parts)

    @torch.no_grad()
    def _stacked_totals(self, model: nn.Module, batches: Iterable[LoadedBatch], stack: Stack, count: int) -> Totals:
        found = Totals(self._task, self._device)
        for group in alike(batches, itemgetter(0, 1), count):
            with autocast(self._device, self._precision):
                outputs = stacked_outputs(model, group, stack.batching) if len(group) > 1 else None
            if outputs is None:
                for batch in group:
                    add_batch(found, model, batch, self._precision, self._seeds)
                continue
            outputs = widened(outputs, self._precision)
            targets = torch.stack([batch.targets for batch in group])
            with autocast(self._device, self._precision):
                found.sums += totals_of_rows(self._task, outputs, targets, len(group[0].indices), 0).sum(dim=0)
            for output, batch in zip(outputs, group, strict=True) if found.objects else ():
                found.update_objects(output, batch.targets)
        return found

    def moments(self, model: nn.Module, inputs: Iterable[Iterable[Any]], epoch: int) -> batch_norm.Moments:
        """Return what the BatchNorm layers of an averaged model see of each replica's inputs."""
        layers = batch_norm.layers(model)
        each = enumerate(inputs if layers else ())
        return batch_norm.total(
            [batch_norm.moments(model, layers, self.seeded(own, rank, epoch)) for rank, own in each]
        )

    def seeded(self, inputs: Iterable[Any], rank: int, epoch: int) -> Iterator[Any]:
        """Yield a replica's inputs for BatchNorm, with their random numbers and autocast until the next is taken."""
        for step, batch in enumerate(inputs):
            with self._seeds.use(Purpose.CALIBRATION, rank, epoch, step), autocast(self._device, self._precision):
                yield batch

    def merge(self, model: nn.Module, epoch: int, check: StopCheck) -> Scores:
        """Give the mean of all replicas BatchNorm's statistics of the whole training set, and return its scores."""
        seen = self.moments(model, map(check.over, self._shards.all_inputs(epoch)), epoch)
        batch_norm.assign(batch_norm.layers(model), seen)
        with preserved(model, model.parameters()):
            return self._totals_of(model, self._load_part()).compute()

    def _totals_of(self, model: nn.Module, batches: Iterable[LoadedBatch]) -> Totals:
        return model_totals(model, self._task, batches, self._precision, self._seeds)

    def _load_part(self, size: int = 1, rank: int = 0) -> Iterator[LoadedBatch]:
        part = list(test_batches(self._task, size, rank))
        return map(self._upload, self._loader.load(map(BatchKey, part)), part)

    def _load(
        self, model: nn.Module, epoch: int, each: bool, size: int = 1, rank: int = 0
    ) -> tuple[Iterable[list[Any]], Iterator[LoadedBatch], Iterator[LoadedBatch]]:
        """Return each replica's inputs for BatchNorm, the sample and this process's part, to be used in this order.

        In a large job, each of them is a single batch. One pass lets different workers read them at the same time.
        """
        has_statistics = bool(batch_norm.layers(model))
        first = self._shards.first_keys(epoch) if has_statistics else ()
        sample = [self._sample[positions].tolist() for positions in test_batches(self._sampled_task)] if each else []
        part = list(test_batches(self._task, size, rank))
        loaded = self._loader.load(chain(first, map(BatchKey, chain(sample, part))))
        inputs = self._shards.first_inputs(epoch, loaded) if has_statistics else ()
        uploaded = map(self._upload, loaded, chain(sample, part))
        return inputs, islice(uploaded, len(sample)), uploaded

    def _upload(self, batch: Batch, indices: list[int]) -> LoadedBatch:
        inputs, targets = batch
        return LoadedBatch(map_tensors(self._uploads.copy, inputs), map_tensors(self._uploads.copy, targets), indices)


@torch.no_grad()
def stacked_totals(
    stack: Stack,
    task: Task,
    batches: Iterable[LoadedBatch],
    check: StopCheck,
    precision: str = "fp32",
    length: int | None = None,
    seeds: Seeds = UNSEEDED,
) -> list[Totals]:
    """Evaluate each replica on some batches, `length` of them at once (default: the `chunk_length`)."""
    device = stack.buffers[0].device
    sums = torch.zeros(stack.n, count_sums(task), dtype=torch.float64, device=device)
    found = [Totals(task, device, row) for row in sums]
    length = length if stack.n > 1 else 1
    template = stack.template()
    for batch in batches:
        targets = targets_of(batch.inputs, batch.targets)
        samples = len(batch.indices)
        length = length or chunk_length(stack, batch.inputs, samples)
        for start in check.over(range(0, stack.n, length)):
            rows = slice(start, start + length)
            with autocast(device, precision):
                outputs = batched_outputs(stack, rows, batch.inputs) if length > 1 else None
                if outputs is not None:
                    outputs = widened(outputs, precision)
                    sums[rows] += totals_of_rows(task, outputs, copy_batch(targets), samples)
            if outputs is not None:
                for own, output in zip(found[rows], outputs, strict=True) if found[0].objects else ():
                    own.update_objects(output, copy_batch(targets))
                continue
            for index in range(stack.n)[rows]:
                copied = LoadedBatch(copy_batch(batch.inputs), copy_batch(batch.targets), batch.indices)
                with stack.use(index, template) as model:
                    add_batch(found[index], model, copied, precision, seeds)
    # One transfer serves all replicas.
    for own, row in zip(found, sums.cpu(), strict=True):
        own.sums = row
    return found


@torch.no_grad()
def chunk_length(stack: Stack, inputs: Any, samples: int, tolerance: float = 1e-4) -> int:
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
    if together is None or stack.has_lost_assignment:
        return 1
    # Under autocast, vmap adds the bias of a linear layer in float32.
    if not is_close(together[0].to(alone.dtype), alone, tolerance):
        return 1
    least = max(1, CHUNK_SAMPLES // samples)
    # What a model computes outside of modules is not counted, hence the upper limit.
    return min(max(least, CHUNK_NUMBERS // sum(sizes)), 8 * least)


def is_close(first: Tensor, second: Tensor, tolerance: float = 1e-4) -> bool:
    """Return whether two results differ by no more than rounding, relative to their largest value."""
    size = float(second.abs().nan_to_num(0, 0, 0).max()) if second.numel() else 0.0
    return first.shape == second.shape and torch.allclose(first, second, rtol=0, atol=tolerance * size, equal_nan=True)


def batched_outputs(stack: Stack, rows: slice, inputs: Any) -> Tensor | None:
    """Return the outputs of some replicas, or None if they are no single tensor or `vmap` refuses the model."""
    with contextlib.suppress(*VMAP_ERRORS):
        if isinstance(outputs := stack.outputs(rows, copy_batch(inputs)), Tensor):
            return outputs
    return None


def totals_of_rows(task: Task, outputs: Tensor, targets: Any, samples: int, targets_dim: int | None = None) -> Tensor:
    """Return `batch_totals` of several outputs; one by one where they are few, or vmap refuses loss or metric.

    The outputs share the targets, unless `targets_dim` is 0.
    """
    compute = partial(batch_totals, task, samples=samples, device=outputs.device)
    if len(outputs) > CHUNK_SAMPLES // BATCH_SIZE:
        with contextlib.suppress(*VMAP_ERRORS):
            sums: Tensor = vmap(compute, in_dims=(0, targets_dim))(outputs, targets)
            return sums
    each = [targets] * len(outputs) if targets_dim is None else targets
    return torch.stack([compute(output, copy_batch(own)) for output, own in zip(outputs, each, strict=True)])
