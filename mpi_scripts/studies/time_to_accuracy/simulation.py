"""One run of the study of time to accuracy in a single process, with the model, batches and schedule of `bench`."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from hvd_gossip.bench import methods
from hvd_gossip.bench.options import BenchConfig
from hvd_gossip.bench.pacing import paced_times
from hvd_gossip.bench.workload import Workload, rate_factor
from hvd_gossip.graphs.analysis.machine import Link, Machine
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES
from hvd_gossip.sim import Simulator
from hvd_gossip.sim.event_simulator import EventSimulator
from hvd_gossip.train.backends.evaluation import evaluate
from hvd_gossip.utils import spec_string

Batches = list[Iterator[tuple[Tensor, Tensor]]]
"""Those of each host."""
CENTRALIZED = ("horovod", "ddp", "power_sgd")
LATENCY_SECONDS = 1e-3


def simulate(config: BenchConfig, hosts: int, mbit: float) -> tuple[float, float]:
    """Return the loss and the metric at the end of the one method and schedule that the options name."""
    [spec] = config.methods
    kind, options = spec_string.parse(spec)
    workload = Workload(config, hosts)
    model = workload.new_model(config.seed)
    batches = [workload.batches(config.seed, rank) for rank in range(hosts)]
    if kind in CENTRALIZED:
        train_centralized(config, workload, model, batches, options.get("rank"))
    else:
        sim = build_simulator(workload, model, hosts, kind, options)
        if sim.algorithm.asynchronous:
            train_asynchronously(config, sim, workload.lr, batches, mbit)
        else:
            train_synchronously(config, sim, workload.lr, batches)
        model = sim.stack.averaged()
    scores = evaluate(model, workload.task, torch.device("cpu")).compute()
    return scores.loss, scores.score


def set_rate(optimizer: torch.optim.Optimizer, peak: float, progress: float) -> None:
    """Set the learning rate for the part of the schedule that is done."""
    for group in optimizer.param_groups:
        group["lr"] = peak * rate_factor(progress)


def stacked(batches: Batches) -> tuple[Tensor, Tensor]:
    """Return the next inputs and targets of all hosts, of shape `[hosts, batch, …]`."""
    inputs, targets = zip(*map(next, batches), strict=True)
    return torch.stack(inputs), torch.stack(targets)


def train_centralized(config: BenchConfig, workload: Workload, model: nn.Module, batches: Batches, rank: Any) -> None:
    """Train one model on the batches of all hosts. PowerSGD is linear, so it may compress their mean gradient."""
    if rank and not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    method = partial(methods.power_sgd, rank=rank) if rank else methods.alone
    training = method(model, workload.local_optimizer())
    assert training.optimizer

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        # Hosts count alike, although padding leaves their batches with different numbers of frames.
        losses = map(workload.task.loss, outputs.chunk(len(batches)), targets.chunk(len(batches)))
        return torch.stack(list(losses)).mean()

    [steps] = config.steps
    for step in range(steps):
        set_rate(training.optimizer, workload.lr, (step + 0.5) / steps)
        training.step(loss, *(values.flatten(0, 1) for values in stacked(batches)))
        if not next(model.parameters()).isfinite().all():
            return


def build_simulator(workload: Workload, model: nn.Module, hosts: int, kind: str, options: dict[str, Any]) -> Simulator:
    """Return the simulator of a method of `bench`."""
    if kind == "default":
        algorithm = "allreduce"
        compression = "int4"
    elif kind == "gossip":
        algorithm = options.get("algorithm", "auto")
        compression = COMPRESSION_DTYPES.get(options.get("compression", "auto"), "auto")
    else:
        algorithm = spec_string.label(kind, **options)
        compression = None
    # Rivals are measured as their papers define them.
    warnings.filterwarnings("ignore", "steps of .* shorter")
    sim = Simulator(
        model,
        hosts,
        workload.local_optimizer(),
        lambda replica, inputs, targets: workload.task.loss(replica(inputs), targets),
        algorithm=algorithm,
        graph=options.get("graph", "auto"),
        compression=compression,
        uneven=algorithm.startswith(("adpsgd", "a2cid2")),
    )
    sim.span_nodes()
    return sim


def train_synchronously(config: BenchConfig, sim: Simulator, peak: float, batches: Batches) -> None:
    """Take the steps of the schedule, unless training diverges."""
    [steps] = config.steps
    for step in range(steps):
        set_rate(sim.optimizer, peak, (step + 0.5) / steps)
        if not sim.step(stacked(batches)).isfinite().all():
            return


def train_asynchronously(config: BenchConfig, sim: Simulator, peak: float, batches: Batches, mbit: float) -> None:
    """Train until the simulated clock has reached the end of the schedule, unless training diverges."""
    assert config.step_seconds
    times = paced_times(config.step_seconds, config.step_spread, config.slow_rank, config.seed, sim.n)
    machine = Machine(inter_node=Link(LATENCY_SECONDS, mbit * 1e6 / 8))
    events = EventSimulator(sim, lambda rank: next(batches[rank]), times, machine, config.seed)
    [steps] = config.steps
    while (progress := events.seconds / (steps * config.step_seconds)) < 1:
        set_rate(sim.optimizer, peak, progress)
        if not math.isfinite(sum(float(step.loss) for step in events.run(sim.n))):
            return
