"""What training costs, measured in a few simulated steps. The larger the model, the smaller these steps are."""

from __future__ import annotations

import dataclasses
import io
import time
import warnings
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.tasks import Task
from hvd_gossip.train import setup
from hvd_gossip.train.backends import device as devices, evaluation
from hvd_gossip.train.backends.computation import Computation
from hvd_gossip.train.backends.simulated import SimulatedBackend
from hvd_gossip.train.backends.simulated_asynchronous import AsynchronousSimulation
from hvd_gossip.train.backends.task_model import build_model
from hvd_gossip.train.backends.trial_passes import first_test_batch, training_batch
from hvd_gossip.train.options import ClockConfig, TrainConfig

__all__ = ["Trial", "Trials"]

MAX_REPLICAS = 8
MAX_STEPS = 12
MAX_BYTES = 100e6
"""Largest size of all replicas' parameters together, unless two replicas exceed it."""
PASS_SECONDS = 0.25
"""Batches are small enough for a step or an evaluation to take about this long."""
STEPS_SECONDS = 0.5
"""No further step begins after this time, which does not include the first step."""
TOTAL_SECONDS = 3.0
"""After this time, implementations with the same model and optimizer share a trial."""


class Trial(NamedTuple):
    """What a few steps of an implementation have cost, for each replica.

    Attributes:
        training: seconds for a sample.
        evaluation: seconds for a test sample.
        checkpoint: bytes.
        model: bytes of the merged model.
    """

    training: float
    evaluation: float
    checkpoint: float
    model: float


class Trials:
    """The trials of an experiment's implementations."""

    def __init__(self) -> None:
        self._by_implementation: dict[str, Trial] = {}
        self._by_workload: dict[tuple[str | None, ...], Trial] = {}
        self._seconds = 0.0

    def of(self, implementation: str, config: TrainConfig, task: Task) -> Trial:
        """Return the trial of an implementation, given the options of one of its runs with the recipe filled in."""
        if implementation in self._by_implementation:
            return self._by_implementation[implementation]
        workload = config.task, config.data.folder, config.model, config.optimizer.name
        if self._seconds > TOTAL_SECONDS and workload in self._by_workload:
            return self._by_workload[workload]
        # The first optimizer imports PyTorch's compiler, which must not use up the time of the trials.
        torch.optim.SGD([torch.zeros(1)], lr=1)
        begin = time.perf_counter()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)
            trial = try_steps(config, task)
        self._seconds += time.perf_counter() - begin
        self._by_implementation[implementation] = trial
        self._by_workload.setdefault(workload, trial)
        return trial


def simplified(config: TrainConfig) -> TrainConfig:
    """Return the options of a few replicas on a ring, unless the algorithm chooses its own groups."""
    return dataclasses.replace(
        config,
        n=min(config.n or 1, MAX_REPLICAS),
        data=dataclasses.replace(config.data, dirichlet=None, workers=0, accumulation=1),
        graph=AUTO if setup.method_of(config).chooses_groups else "ring",
        clock=ClockConfig(),
        compression=config.compression if config.compression == "int4" else "none",
        group_size=None,
        failures=None,
        init_from=None,
        keep_epochs=False,
        fit_to_link=False,
        compile=False,
        precision="auto" if config.precision == "fp16" else config.precision,
    )


def parts_of(config: TrainConfig, task: Task) -> setup.Setup:
    """Return the parts of a run whose recipe is filled in."""
    return setup.Setup(config, task, *setup.build_method(config, config.n or 1))


def try_steps(config: TrainConfig, task: Task) -> Trial:
    """Simulate a few steps, with fewer replicas and smaller batches if they would be slow, and evaluate one batch."""
    config = simplified(config)
    assert config.n and config.data.batch_size
    device = devices.choose(config.device, 0, 1)
    model, parts = build_model(parts_of(config, task), device)
    model_bytes = sum(tensor.nbytes for tensor in (*model.parameters(), *model.buffers()))
    full_size = min(config.data.batch_size, -(-len(task.train) // config.n))
    # BatchNorm may need two samples.
    least_size = min(config.data.batch_size, max(2, parts.task.min_batch_size))
    sample_seconds = time_sample(parts, model, device, least_size)
    affordable = int(PASS_SECONDS / sample_seconds)
    n = min(config.n, max(2, min(affordable // full_size, int(MAX_BYTES / model_bytes))))
    size = max(least_size, min(full_size, affordable // n))

    small = dataclasses.replace(config, n=n, data=dataclasses.replace(config.data, batch_size=size))
    small_parts = parts_of(small, task)
    backend = (AsynchronousSimulation if small_parts.algorithm.asynchronous else SimulatedBackend)(small_parts)
    replica_seconds = time_step(backend) * backend.steps_per_epoch * size / len(task.train)
    # The update and the average take as long with any batch, so only the passes over the missing samples are added.
    step_seconds = replica_seconds + max(0, full_size - size) * sample_seconds

    test_size = min(task.test_batch_size or evaluation.BATCH_SIZE, max(1, 2 * affordable))
    test_seconds = time_test_sample(model, dataclasses.replace(parts.task, test_batch_size=test_size), device)
    file = io.BytesIO()
    torch.save(backend.state_dict(), file)
    return Trial(step_seconds / full_size, test_seconds, file.tell() / n, model_bytes)


def time_sample(parts: setup.Setup, model: nn.Module, device: torch.device, size: int) -> float:
    """Return the seconds per sample of a forward and a backward pass, in batches that grow from this size."""
    computation = Computation(parts, model, device, "fp32")
    full_size = parts.config.data.batch_size or size

    def time_passes() -> float:
        batch = training_batch(parts.task, size, device)
        begin = time.perf_counter()
        loss = computation.loss(model, *batch)
        loss.backward()
        # This waits for a GPU.
        loss.item()
        return time.perf_counter() - begin

    # The first passes also allocate memory and choose kernels.
    time_passes()
    while (seconds := time_passes()) < PASS_SECONDS and size < full_size:
        size = min(2 * size, full_size)
    return seconds / size


def time_step(backend: SimulatedBackend | AsynchronousSimulation) -> float:
    """Return the median seconds of a few steps, without the first one if there are more."""
    backend.start_epoch(0)
    seconds: list[float] = []
    begin = time.perf_counter()
    while len(seconds) < MAX_STEPS and sum(seconds[1:]) < STEPS_SECONDS and backend.load_batches():
        backend.step()
        end = time.perf_counter()
        seconds.append(end - begin)
        begin = end
    return float(np.median(seconds[1:] or seconds))


def time_test_sample(model: nn.Module, task: Task, device: torch.device) -> float:
    """Return the seconds per sample of an evaluation of the first test batch."""
    begin = time.perf_counter()
    batch = first_test_batch(task, device)
    # The copy waits for a GPU.
    evaluation.model_totals(model, task, [batch]).sums.cpu()
    return (time.perf_counter() - begin) / len(batch.indices)
