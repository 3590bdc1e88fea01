"""Equal budgets: the number of epochs after which two runs have sent as many bytes, or taken as many steps."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from functools import lru_cache
from itertools import accumulate

import torch
from torch import Tensor, nn

from hvd_gossip import tasks
from hvd_gossip.algorithms import algorithm
from hvd_gossip.graphs import schedule
from hvd_gossip.graphs.schedules import needs_feedback
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES
from hvd_gossip.sim import Simulator
from hvd_gossip.train import config as configuration
from hvd_gossip.train.backends.sampling import Batches
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.recipe import fit

__all__ = ["epochs", "epochs_of_equal_steps"]

MEASURED_STEPS = 32
"""Steps over which the traffic of an epoch is measured; an algorithm that averages less often is measured as silent."""
MAX_EPOCH_FACTOR = 100
"""An implementation that sends very little trains for at most this many times the epochs of the reference."""
ADAPTIVE_ALGORITHMS = ("adaptive_period",)
"""Algorithms whose traffic depends on what they measure during training."""

load_task = lru_cache(maxsize=1)(tasks.load)


def epochs_of_equal_steps(config: TrainConfig, n: int, reference: TrainConfig, reference_n: int) -> int:
    """Return the number of whole epochs whose steps come closest to those of the reference, at least 1.

    Args:
        config: the options of the run.
        n: number of its replicas.
        reference: the options of the reference, with its number of epochs.
        reference_n: number of replicas of the reference.

    Raises:
        ValueError: data is missing.
    """
    assert reference.epochs is not None
    steps = reference.epochs * steps_per_epoch(reference, reference_n)
    return max(1, round(steps / steps_per_epoch(config, n)))


def steps_per_epoch(config: TrainConfig, n: int) -> int:
    """Return the steps of an epoch of n replicas: the batches of the longest shard."""
    task = load_task(config.task, config.data.folder)
    data = dataclasses.replace(
        config.data, batch_size=config.data.batch_size or fit(config, task, n).batch_size, workers=0
    )
    # Only skewed shards differ in length.
    replicas = range(n if data.dirichlet else 1)
    return max(len(Batches(task, data, n, replica, config.seed)) for replica in replicas)


def epochs(config: TrainConfig, n: int, reference: TrainConfig) -> int:
    """Return the number of epochs after which an implementation has sent as many bytes as the reference.

    Args:
        config: the options of the implementation.
        n: number of replicas.
        reference: the options of the reference, with its number of epochs.

    Returns:
        The largest number of whole epochs that send no more than the reference does, at least 1.

    Raises:
        ValueError: the implementation sends nothing, or its traffic is known only after training.
    """
    assert reference.epochs is not None
    budget = sum(bytes_per_step(reference, n, reference.epochs))
    limit = MAX_EPOCH_FACTOR * reference.epochs
    sent = list(accumulate(bytes_per_step(config, n, reference.epochs)))
    if sent[-1] == 0:
        raise ValueError("equal_bytes is given, but it sends nothing: remove it from the experiment")
    if sent[-1] > budget:
        return max(1, sum(value <= budget * (1 + 1e-9) for value in sent))
    # Graphs only thin out with the epoch: all further epochs send what the last measured one does.
    last = sent[-1] - (sent[-2] if len(sent) > 1 else 0)
    return min(limit, len(sent) + int((budget - sent[-1]) / last)) if last else limit


def bytes_per_step(config: TrainConfig, n: int, epochs: int) -> Iterator[float]:
    """Yield for each epoch the bytes that a replica of a small model sends in a step, measured in the simulator.

    Args:
        config: the options of the implementation.
        n: number of replicas.
        epochs: number of epochs to measure.

    Raises:
        ValueError: the traffic is known only after training.
    """
    graph = schedule(config.graph, configuration.graph_size(config, n), config.seed)
    if needs_feedback(graph) or algorithm(config.algorithm).name in ADAPTIVE_ALGORITHMS:
        raise ValueError(
            "equal_bytes is given, but what it sends is decided while it trains: remove it from the experiment"
        )
    sim = Simulator(
        nn.Linear(512, 1, bias=False),
        n,
        lambda parameters: torch.optim.SGD(parameters, lr=1e-6, momentum=config.optimizer.momentum),
        lambda model, inputs: model(inputs).square().mean(),
        graph=graph,
        algorithm=config.algorithm,
        compression=None if algorithm(config.algorithm).centralized else COMPRESSION_DTYPES[config.compression],
        group_size=None if config.group_size is None else int(config.group_size),
    )
    inputs, measured = torch.ones(n, 1, 512), dict[tuple[int, ...], float]()
    for epoch in range(epochs):
        # Epochs whose graphs have the same numbers of edges send the same, and need not be simulated again.
        edges = tuple(int(graph(step, epoch).degrees()[1].sum()) for step in range(MEASURED_STEPS))
        if edges not in measured:
            measured[edges] = measure_epoch(sim, epoch, inputs)
        yield measured[edges]


def measure_epoch(sim: Simulator, epoch: int, inputs: Tensor) -> float:
    """Return the mean number of bytes that a replica sends in a step of an epoch."""
    before, sim.epoch = sim.mixer.traffic.bytes, epoch
    for _ in range(MEASURED_STEPS):
        sim.step((inputs,))
    return (sim.mixer.traffic.bytes - before) / MEASURED_STEPS
