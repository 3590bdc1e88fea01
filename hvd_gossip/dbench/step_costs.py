"""What the steps of a run send, and how long they take on a described machine, without training it.

The simulator and its clock take a few steps of a tiny model, whose messages are timed as those of the real one.
"""

from __future__ import annotations

import bisect
import dataclasses
import math
import warnings
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from hvd_gossip.algorithms import Algorithm, algorithm
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.graphs.schedules import needs_feedback
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES, INT4
from hvd_gossip.sim import Simulator
from hvd_gossip.train import setup
from hvd_gossip.train.adaptive_graph import ADA
from hvd_gossip.train.backends.clocks import attach_clock, event_simulator
from hvd_gossip.train.options import TrainConfig

__all__ = ["StepCost", "step_costs"]

MIN_STEPS, WIDTH = 32, 512
"""The fewest steps that are measured, and the parameters of the tiny model."""
ADAPTIVE_ALGORITHMS = ("adaptive_period",)
"""Algorithms whose traffic depends on what they measure during training."""


class StepCost(NamedTuple):
    """The mean cost of a step.

    Attributes:
        bytes: that a replica sends for each parameter.
        seconds: on the machine that the options of the clock describe.
    """

    bytes: float
    seconds: float


_measured: dict[str, StepCost] = {}


def step_costs(
    config: TrainConfig, parameters: float, steps_per_epoch: int, records: Sequence[Mapping[str, Any]] = ()
) -> list[StepCost]:
    """Return the cost of a step in each epoch.

    Args:
        config: of the run, with its replicas and epochs.
        parameters: of its model, where the clock names no others.
        steps_per_epoch: of the run.
        records: of its epochs, which tell the groups that `adaptive_groups` has chosen. Without them, each of its steps
            counts as one of a single group, the most that it can cost.

    Raises:
        ValueError: the traffic is known only after training, or the graph cannot be built.
    """
    assert config.n and config.epochs
    config = dataclasses.replace(
        config, clock=dataclasses.replace(config.clock, parameters=config.clock.parameters or parameters)
    )
    options = (config.n, config.seed, config.graph, config.algorithm, config.compression, config.group_size)
    with warnings.catch_warnings():
        # The run itself warns of its graph and its algorithm.
        warnings.simplefilter("ignore", UserWarning)
        method, graph = setup.build_method(config, config.n or 1)
        is_adaptive = needs_feedback(graph) or method.name in ADAPTIVE_ALGORITHMS or getattr(method, "bits", None)
        if is_adaptive or config.fit_to_link or config.failures:
            raise ValueError("its traffic is only known after training")
        if isinstance(graph, GroupCycle):
            chosen = [record.get("group_steps") for record in records] or [None] * (config.epochs or 0)
            return [cost_of_groups(config, graph, steps or {str(graph.n): 1}) for steps in chosen]
        costs, thins_out = [], ADA in config.graph and not method.centralized
        for epoch in range(config.epochs or 0):
            # Only Ada changes in the course of a run, and epochs with the same degree cost the same.
            step = epoch * steps_per_epoch + steps_per_epoch // 2 if thins_out else 0
            degree = graph(method.round_of(step), epoch).degree if thins_out else None
            if (key := repr((*options, config.overlap, config.clock, degree))) not in _measured:
                _measured[key] = measure(config, method, graph, epoch, step)
            costs.append(_measured[key])
    return costs


def cost_of_groups(config: TrainConfig, cycle: GroupCycle, group_steps: Mapping[str, int]) -> StepCost:
    """Return the mean cost of steps, given how many of them had each group size; a size of 1 means no average."""
    costs = []
    for size in map(int, group_steps):
        level = min(bisect.bisect_left(cycle.sizes, size), len(cycle.sizes) - 1)
        fixed = dataclasses.replace(config, algorithm="dpsgd" if size > 1 else "solo")
        key = repr((config.n, config.seed, config.compression, config.overlap, config.clock, fixed.algorithm, level))
        if key not in _measured:
            _measured[key] = measure(fixed, algorithm(fixed.algorithm), cycle, epoch=level, step=0)
        costs.append(_measured[key])
    return StepCost(*np.average(costs, axis=0, weights=list(group_steps.values())).tolist())


def measure(config: TrainConfig, method: Algorithm, graph: Schedule, epoch: int, step: int) -> StepCost:
    """Return the mean cost of whole periods of steps, from about this one on."""
    n, period = config.n or 1, period_of(method)
    steps, inputs = period * math.ceil(MIN_STEPS / period), torch.ones(n, 1, WIDTH)
    compression = COMPRESSION_DTYPES.get(config.compression)
    has_four_bits = compression is INT4
    sim = Simulator(
        nn.Linear(WIDTH, 1, bias=False),
        n,
        lambda parameters: torch.optim.SGD(parameters, lr=1e-6),
        lambda model, inputs: model(inputs).square().mean(),
        graph=graph,
        algorithm=config.algorithm,
        compression=None if method.centralized and not has_four_bits else compression,
        group_size=None if config.group_size is None else int(config.group_size),
        uneven=method.asynchronous,
    )
    sim.epoch, sim.step_count = epoch, step - step % period
    if method.asynchronous:
        events = event_simulator(sim, config, lambda rank: (inputs[rank],))
        events.run(steps * n)
        return StepCost(sim.traffic.bytes / steps / WIDTH, events.seconds / steps)
    clock = attach_clock(sim, config)

    def take(count: int) -> np.ndarray:
        for _ in range(count):
            with clock.step(sim.step_count, np.ones(n, bool)):
                sim.step((inputs,))
        return np.array([sim.traffic.bytes / WIDTH, clock.seconds])

    # An average that arrives late is waited for in the next period, and the first 4-bit mean is sent in bfloat16.
    before = take(period if method.capabilities.averages_later or has_four_bits else 0)
    sent, seconds = ((take(steps) - before) / steps).tolist()
    # The simulator rounds no gradients to float16, which ranks do.
    return StepCost(sent / 2 if method.centralized and config.compression == "fp16" else sent, seconds)


def period_of(method: object) -> int:
    """Return the steps after which an algorithm, and those that it wraps, repeat what they send."""
    if method is None:
        return 1
    own = getattr(method, "period", None) or math.ceil(1 / (getattr(method, "rate", None) or 1))
    return own * period_of(getattr(method, "base", None))
