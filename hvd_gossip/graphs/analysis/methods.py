"""Training methods, ranked by their estimated time to the accuracy of allreduce.

The time is the duration of a step, as `step_time` models it, times the number of steps. Step counts cannot be derived,
so they come from the study of time to accuracy, and a method is ranked only under conditions like those of the study.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from hvd_gossip.graphs.analysis.cost import allreduce_seconds, ring_allreduce_cost, schedule_cost
from hvd_gossip.graphs.analysis.recommend import TIE, Training
from hvd_gossip.graphs.registry import schedule

__all__ = [
    "DDP",
    "DDP_16_BITS",
    "DDP_COPIES",
    "FOUR_BITS",
    "GOSSIP",
    "MEMORY_BANDWIDTH",
    "Method",
    "best_ddp",
    "rank_methods",
]

DDP = "DDP"
"""The name of PyTorch's DistributedDataParallel, which no option of `hvd-gossip train` selects."""
DDP_16_BITS = "DDP, 16-bit hook"
"""The name of DDP with PyTorch's own `bf16_compress_hook`."""
CAST_BYTES = 16
"""That hook converts each gradient, divides it, and converts the mean back."""
GOSSIP = "gossip"
"""The name of what `hvd-gossip train` runs without options."""
FOUR_BITS = "4-bit mean"
"""The name of what `DistributedOptimizer` runs between nodes without arguments, and of the hook for DDP."""
MEMORY_BANDWIDTH = 1e12
"""The bytes per second that kernels are assumed to read and write: half of the peak of an A100."""
KERNEL_BYTES = 22
"""The memory traffic of 4 bits per parameter and step, beyond that of DDP, as counted on a mock GPU."""
LATE_BYTES = 92
"""What a late step of gossip adds to that with AdamW, mostly for looking ahead."""
CHECK_BYTES = 8
"""Each rank of a node reads all parameters twice, to find the script's writes."""
HOST_SECONDS = 17e-3
"""The host's time for a step of a small model with about 160 tensors."""
STAGE_SECONDS = 17e-12
"""What each parameter adds to that in each stage."""
DDP_COPIES = 1
"""The copies of the model that the buckets of DDP take. The table, like docs/gpus.rst, counts memory beyond them."""
LATE_COPIES = 2.0
"""The copies of the model that late steps add at their peak: the common model, and its gradient."""
ASYNCHRONOUS_STEPS = 1.49
"""The steps of AD-PSGD to full accuracy relative to allreduce, on the task of the study on which it needs more."""
MEASURED_REPLICAS = 16
"""Pairs and fixed graphs need more steps as they grow, so they are not ranked for more replicas than the study has."""
MARGIN = 1.2
"""Gossip and the 4-bit mean need no tuning, so another method comes first only if they take so many times as long."""
EXCHANGES_PER_STEP = 2
"""With fewer, AD-PSGD needs many more steps."""


class Method(NamedTuple):
    """A way to train.

    Attributes:
        name: what it is called.
        options: the options of `hvd-gossip train` that select it.
        seconds: the duration of a step.
        steps: the number of steps to full accuracy, relative to allreduce.
        kernel_seconds: the part of a step that packs, unpacks and looks ahead.
        copies: the copies of the model that it adds to a rank's memory, or None if they have not been counted.
        delayed_seconds: the duration of a step if all steps are late, or None if the method has no late steps or
            `seconds` already counts them.
    """

    name: str
    options: str
    seconds: float
    steps: float
    kernel_seconds: float = 0.0
    copies: float | None = None
    delayed_seconds: float | None = None

    @property
    def cost(self) -> float:
        """The seconds that the method takes to learn as much as allreduce does in one step."""
        return self.seconds * self.steps


def rank_methods(
    training: Training, memory_bandwidth: float = MEMORY_BANDWIDTH, delayed_part: float | None = None
) -> list[Method]:
    """Return the methods that are known to reach the accuracy of allreduce in a job like this one, best first.

    Args:
        training: the job.
        memory_bandwidth: the bytes per second that kernels read and write.
        delayed_part: the fraction of gossip's steps that were late in a run of this job. It depends on the task and
            can be 0, so no step counts as late by default.
    """
    exchange = allreduce_seconds(training.n, training.parameters, training.machine, training.bytes_per_parameter)
    seconds = training.times.during_backward(exchange)
    allreduce = Method("allreduce", "--algorithm allreduce", seconds, 1.0, copies=DDP_COPIES)
    ddp = allreduce._replace(name=DDP, options="")
    methods = [ddp, allreduce, *specialized_methods(training)]
    if training.n > 1 and training.bytes_per_parameter > 2:
        casts = CAST_BYTES * training.parameters / memory_bandwidth
        halved = allreduce_seconds(training.n, training.parameters, training.machine, 2)
        seconds = training.times.during_backward(halved) + casts
        methods.append(Method(DDP_16_BITS, "", seconds, 1.0, casts, copies=1.5))
    own = [allreduce._replace(name=GOSSIP, options="")]
    preferred = own
    if training.n > training.machine.ranks_per_node:
        own = four_bit_methods(training, memory_bandwidth, delayed_part)
        # Rounding that gains no time is not worth its error.
        preferred = [method for method in own if method.cost < best_ddp(methods).cost]
    return sorted(own + methods, key=lambda method: method.cost / (MARGIN if method in preferred else 1))


def best_ddp(methods: Iterable[Method]) -> Method:
    """Return the fastest way that PyTorch offers by itself. A gain counts only against that."""
    return min((method for method in methods if method.name in (DDP, DDP_16_BITS)), key=lambda method: method.cost)


def four_bit_methods(training: Training, memory_bandwidth: float, delayed_part: float | None) -> list[Method]:
    """Return the 4-bit mean and gossip. Each rank of a node packs one slice of its exact mean for other nodes."""
    machine = training.machine
    nodes = math.ceil(training.n / machine.ranks_per_node)
    within = ring_allreduce_cost(machine.ranks_per_node, training.parameters, machine, training.bytes_per_parameter)
    between = ring_allreduce_cost(nodes, training.parameters, replace(machine, ranks_per_node=1), 4.375 / 8)
    kernels = (KERNEL_BYTES / machine.ranks_per_node + CHECK_BYTES) * training.parameters / memory_bandwidth
    exchange = max(within.seconds + between.seconds, host_seconds(training))
    seconds = training.times.during_backward(exchange) + kernels
    # Besides the buckets, a rank keeps sizes and errors for its slice, and the errors of the sums that it owns.
    copies = 1 + (4 + 2 / nodes) / machine.ranks_per_node / training.bytes_per_parameter
    mean = Method(FOUR_BITS, "--algorithm mean", seconds, 1.0, kernels, copies)

    kernels += LATE_BYTES * training.parameters / memory_bandwidth
    late = training.times.overlapped(exchange) + kernels
    gossip = Method(GOSSIP, "", seconds, 1.0, kernels, copies + LATE_COPIES, late)
    if delayed_part is not None:
        gossip = gossip._replace(seconds=seconds + delayed_part * (late - seconds), delayed_seconds=None)
    return [mean, gossip]


def host_seconds(training: Training) -> float:
    """Return the time that 4 bits add to a step on a GPU's host. No network can be faster."""
    ranks_per_node = training.machine.ranks_per_node
    # The ranks of a node form one stage, and more than 32 nodes form two.
    stages = 1 + (ranks_per_node > 1) + (training.n > 32 * ranks_per_node)
    return HOST_SECONDS + STAGE_SECONDS * stages * training.parameters


def specialized_methods(training: Training) -> Iterator[Method]:
    """Yield AD-PSGD for a straggler."""
    n = training.n
    if not (training.compute and 1 < n <= MEASURED_REPLICAS):
        return
    width = min(2, training.bytes_per_parameter)
    pair = schedule_cost(schedule("random_matching", n), training.parameters, training.machine, width).seconds
    if training.slowdown > 1 and EXCHANGES_PER_STEP * pair <= TIE * training.compute:
        options = (
            f"--graph random_matching --algorithm adpsgd:rate={EXCHANGES_PER_STEP},gain=true --compression bf16 "
            "--data.sharding dynamic"
        )
        yield Method("AD-PSGD", options, training.times.asynchronous(pair, 1), ASYNCHRONOUS_STEPS)
