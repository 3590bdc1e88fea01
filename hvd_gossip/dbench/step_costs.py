"""What the steps of a run send, and how long they take on a described machine, without training it.

The simulator and its clock take a few steps of a tiny model, whose messages are timed as those of the real one.
"""

from __future__ import annotations

import dataclasses
import math
import sys
import warnings
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.base import uses_graph
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.adaptive import needs_feedback
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.graphs.schedules import fingerprint
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES, INT4
from hvd_gossip.sim import Simulator
from hvd_gossip.train import setup
from hvd_gossip.train.adaptive_graph import ADA
from hvd_gossip.train.backends.clocks import attach_clock, event_simulator
from hvd_gossip.train.optimizers import create_optimizer
from hvd_gossip.train.options import OptimizerConfig, TrainConfig
from hvd_gossip.utils import spec_string

__all__ = ["ADAPTIVE_TRAFFIC", "TRAFFIC_OPTIONS", "StepCost", "step_costs"]

WIDTH = 512
"""The parameters of the tiny model."""
SAMPLED_EPOCHS = 1000
MIN_STEPS = 32
STEADY_STEPS = 2
"""The steps that are measured if neither the graph nor the compute times change from step to step."""
TRAFFIC_OPTIONS = (
    "n", "seed", "graph", "algorithm", "compression", "overlap", "group_size", "failures", "fit_to_link", "optimizer",
    "clock",
)  # fmt: skip
"""The options that the cost of a step depends on. The model sees no others, and all of them are in its cache key."""
ADAPTIVE_ALGORITHMS = ("adaptive_period",)
"""Algorithms whose traffic depends on what they measure during training."""
ADAPTIVE_TRAFFIC = "its traffic is only known after training"


class StepCost(NamedTuple):
    """The mean cost of a step.

    Attributes:
        bytes: that a replica sends for each parameter.
        seconds: on the machine that the options of the clock describe.
    """

    bytes: float
    seconds: float


_measured: dict[tuple[str, int], StepCost] = {}


def step_costs(
    config: TrainConfig, parameters: float, steps_per_epoch: int, records: Sequence[Mapping[str, Any]] = ()
) -> list[StepCost]:
    """Return the cost of a step in each epoch; without records, in at most `SAMPLED_EPOCHS` evenly spaced ones.

    Args:
        config: of the run, with its replicas and epochs.
        parameters: of its model, where the clock names no others.
        steps_per_epoch: of the run.
        records: of its epochs, which tell how many steps of gossip were late. Without them, all count as blocking.

    Raises:
        ValueError: the traffic is known only after training, or the graph cannot be built.
    """
    assert config.n and config.epochs
    epochs = range(len(records)) or range(0, config.epochs, math.ceil(config.epochs / SAMPLED_EPOCHS))
    config = TrainConfig(**{name: getattr(config, name) for name in TRAFFIC_OPTIONS})
    config.clock = dataclasses.replace(config.clock, parameters=config.clock.parameters or parameters)
    config.algorithm = without_correction(config.algorithm)
    # The run itself warns of its graph and its algorithm.
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        method, graph = setup.build_method(config, config.n or 1)
        if needs_feedback(graph) or method.name in ADAPTIVE_ALGORITHMS or config.fit_to_link or config.failures:
            raise ValueError(ADAPTIVE_TRAFFIC)
        if has_constant_times(config) and not method.asynchronous:
            # Only the graph can depend on the seed then, so runs with equal graphs share their measurements.
            config.seed = 0
        if isinstance(method, Gossip):
            parts = [record.get("delayed_part", 0.0) for record in records] or [0.0] * len(epochs)
            return [gossip_cost(config, method, graph, part) for part in parts]
        thins_out = ADA in config.graph and not method.centralized
        is_static = thins_out or graph.period == 1 or not uses_graph(method)
        run_key = repr((config, fingerprint(graph)))

        def cost(epoch: int, step: int) -> StepCost:
            key = run_key, graph(method.round_of(step), epoch).degree
            if key not in _measured:
                _measured[key] = measure(config, method, graph, is_static, epoch, step)
            return _measured[key]

        if not thins_out:
            return [cost(0, 0)] * len(epochs)
        # Only Ada changes in the course of a run, and epochs with the same degree cost the same.
        return [cost(epoch, epoch * steps_per_epoch + steps_per_epoch // 2) for epoch in epochs]


def without_correction(spec: str) -> str:
    """Return an algorithm without the momentum correction, which sends nothing but analyzes the graph for long."""
    name, options = spec_string.parse(spec)
    if name != DPSGD.name:
        return spec
    return spec_string.label(name, **options | {"correct_momentum": None})


def has_constant_times(config: TrainConfig) -> bool:
    return (config.clock.compute_time or "constant").startswith("constant") and not config.clock.stragglers


def gossip_cost(config: TrainConfig, method: Algorithm, graph: Schedule, delayed_part: float) -> StepCost:
    """Return the mean cost of gossip's steps, of which some fraction is late."""

    def cost(is_late: bool) -> np.ndarray:
        fixed = dataclasses.replace(config, algorithm=f"gossip:tolerance=1e30,delay={is_late}".lower())
        key = repr(fixed), 0
        if key not in _measured:
            _measured[key] = measure(fixed, method, graph, True, 0, 0, is_late)
        return np.array(_measured[key])

    blocking = cost(False)
    return StepCost(*(blocking + delayed_part * (cost(delayed_part > 0) - blocking)).tolist())


def measure(
    config: TrainConfig,
    method: Algorithm,
    graph: Schedule,
    is_static: bool,
    epoch: int,
    step: int,
    is_late: bool = False,
) -> StepCost:
    """Return the mean cost of whole periods of steps from about this one on. With `is_late`, gossip never blocks."""
    n, period = config.n or 1, period_of(method)
    is_steady = is_static and has_constant_times(config) and not method.asynchronous
    steps = period * math.ceil((STEADY_STEPS if is_steady else MIN_STEPS) / period)
    inputs = torch.ones(n, 1, WIDTH)
    compression = COMPRESSION_DTYPES.get(config.compression)
    has_four_bits = compression is INT4
    optimizer = config.optimizer
    if optimizer.name == "muon":
        if method.averages_state:
            raise ValueError("the size of Muon's state depends on the layers of the model")
        # Muon needs hidden layers. Like plain SGD, it shares no second moments.
        optimizer = OptimizerConfig("sgd", momentum=0.0, clip_norm=optimizer.clip_norm)
    sim = Simulator(
        nn.Linear(WIDTH, 1, bias=False),
        n,
        lambda parameters: create_optimizer(optimizer, parameters, 1e-6),
        lambda model, inputs: model(inputs).square().mean(),
        graph=AUTO if method.centralized else graph,
        algorithm=config.algorithm,
        compression=None if method.centralized and not has_four_bits else compression,
        group_size=None if config.group_size is None else int(config.group_size),
        uneven=method.asynchronous,
        seed=config.seed,
        clip_norm=optimizer.clip_norm or None,
    )
    sim.skip_graph_checks()
    sim.epoch, sim.step_count = epoch, step - step % period
    if sim.gain_loop:
        # Measurements are negligible only beside a real model.
        sim.gain_loop.state.due = sys.maxsize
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

    if is_late:
        take(1)
        sim.feedback.skip_slow_start()
    # An average that arrives late is waited for in the next period, and the first packed mean has more bits.
    warmup = 2 if is_late else period if method.capabilities.averages_later or has_four_bits else 0
    before = take(steps if is_steady else warmup)
    sent, seconds = ((take(steps) - before) / steps).tolist()
    # The simulator rounds no gradients to float16, which ranks do.
    return StepCost(sent / 2 if method.centralized and config.compression == "fp16" else sent, seconds)


def period_of(method: object) -> int:
    """Return the steps after which an algorithm, and those that it wraps, repeat what they send."""
    if method is None:
        return 1
    own = getattr(method, "period", None) or math.ceil(1 / (getattr(method, "rate", None) or 1))
    return own * period_of(getattr(method, "base", None))
