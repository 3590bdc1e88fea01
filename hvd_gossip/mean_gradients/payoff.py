"""Tells the user once what 4 bits gain on the job's own network.

The steps show how long the exchange holds them up. Trial means of scratch values then time the format in use and 16
bits, and the moments at which a step's buckets were ready say how much of each the backward pass hides.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from statistics import median
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.compression.four_bits import BLOCK, BLOCK_BYTES
from hvd_gossip.mean_gradients.exchange import BucketMean, Network
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.timer import Reading, timer

__all__ = ["Advice", "Estimate", "Payoff", "describe", "trial_mean"]

MEASURED_STEP = 24
"""By this step, the ranks have compared their step times once."""
FIRST_LENGTH = 1 << 16
MAX_LENGTH = 1 << 23
TRIAL_SECONDS = 0.05
"""Trials grow until one takes this long, since short messages cross a link in a burst."""
REPEATS = 4
MIN_GAIN = 0.05
"""A smaller part of a step is not worth the error of quantization."""
MIN_SAVED_SECONDS = 0.01
"""The estimate for 4 bits omits latency and the host's calls, so a smaller saving is no reason to advise them."""
QUANTIZATION_SECONDS = {False: 5e-9, True: 5e-11}
"""The assumed cost per value on a CPU and on a GPU, in a job that does not quantize."""

Trial = Callable[[Tensor], Callable[[], object]]
"""Returns a function that averages a vector."""


class Advice(NamedTuple):
    """How a script switches to each format. Without advice for 4 bits, they are not recommended."""

    for_16_bits: str
    for_4_bits: str | None


class Estimate(NamedTuple):
    """What a rank has found.

    Attributes:
        bandwidth: The bits per second that a node sends during a mean in 16 bits.
        is_packed: Whether the job uses 4 bits. The other format is then 16 bits, and otherwise 4.
        own: The modeled seconds by which the job's format outlasts the backward pass.
        other: Those of the other format.
    """

    bandwidth: float
    is_packed: bool
    own: float
    other: float


class Payoff:
    """Counts the steps of one optimizer or hook, and records the buckets of one of them."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._steps = 0 if network.node_count > 1 else MEASURED_STEP + 1
        self._buckets: list[tuple[int, Reading]] = []

    def begin_round(self) -> None:
        """Forget the buckets of a mean that is taken again."""
        self._buckets = []

    def note_bucket(self, length: int) -> None:
        """Note that a bucket of this many values is ready."""
        if self._steps == MEASURED_STEP - 1:
            self._buckets.append((length, timer.read()))

    def end_step(self) -> bool:
        """Count a step, and return whether all ranks have to call `estimate` before the next mean."""
        self._steps += 1
        return self._steps == MEASURED_STEP and any(length for length, _ in self._buckets)

    def estimate(self, like: Tensor, own: Trial, halved: Trial, allgather: Callable[[Any], list[Any]]) -> Estimate:
        """Time means in the job's format and in 16 bits, on all ranks together. This waits for a GPU."""
        longest = min(MAX_LENGTH, max(length for length, _ in self._buckets))
        measure = partial(time_trial, like, allgather)
        length = min(FIRST_LENGTH, longest)
        with timer.paused(), torch.inference_mode(False), torch.no_grad():
            while (seconds := measure(halved, length)) < TRIAL_SECONDS and length < longest:
                length = min(4 * length, longest)
            halved_cost = seconds / length
            is_packed = self._network.packed_depth is not None
            length = min(4 * length, longest) if is_packed else length
            own_cost = halved_cost if self._network.dtype else measure(own, length) / length
        ready = [(length, reading.computation) for length, reading in self._buckets]
        if is_packed:
            other = exposed_seconds(ready, halved_cost)
        else:
            quantization = QUANTIZATION_SECONDS[accelerator.is_on_device(like)]
            other = exposed_seconds(ready, halved_cost * BLOCK_BYTES / (2 * BLOCK) + quantization)
        nodes = self._network.node_count
        return Estimate(16 * 2 * (nodes - 1) / nodes / halved_cost, is_packed, exposed_seconds(ready, own_cost), other)


def trial_mean(network: Network, is_halved: bool, values: Tensor) -> Callable[[], object]:
    """Return a function that averages a vector as a bucket would, but leaves no state and counts no traffic."""
    network = copy.copy(network)
    network.traffic = Traffic()
    if is_halved:
        network.packed_depth = None
        network.dtype = torch.bfloat16
    mean = BucketMean(network)
    if network.packed_depth is not None:
        mean.sizes = values.new_zeros(len(values) + BLOCK, dtype=torch.int16)

    def average() -> None:
        mean.run(values, has_sizes=mean.sizes is not None)
        mean.take(values.detach, age=None)

    return average


def time_trial(like: Tensor, allgather: Callable[[Any], list[Any]], trial: Trial, length: int) -> float:
    """Return the seconds of a mean, which are the same on all ranks."""
    values = torch.ones(length, dtype=like.dtype.to_real(), device=like.device)
    average = trial(values)
    # The first mean connects, waits for late ranks, and uses up the burst that an idle link allows.
    ends = []
    for _ in range(REPEATS):
        average()
        accelerator.wait(values)
        ends.append(time.perf_counter())
    return max(allgather(median(end - begin for begin, end in pairwise(ends))))


def exposed_seconds(buckets: Sequence[tuple[int, float]], cost: float) -> float:
    """Return by how long buckets outlast the last one's computation, given their lengths and when they are ready.

    Example:
        >>> [exposed_seconds([(10, 0.0), (10, 20.0)], cost) for cost in (1.0, 3.0)]
        [10.0, 40.0]
    """
    end = buckets[0][1]
    for length, ready in buckets:
        end = max(end, ready) + length * cost
    return end - buckets[-1][1]


def describe(estimate: Estimate, computation: float, exchange: float, advice: Advice) -> str:
    """Return the line for the user, given the measured seconds of a step."""
    # What the model does not explain, such as votes and copies, is the same with both formats.
    other = max(0.0, exchange - estimate.own) + estimate.other
    step = computation + exchange
    unit, factor = ("Gbit/s", 1e9) if estimate.bandwidth >= 1e9 else ("Mbit/s", 1e6)
    own_name, other_name = (" in 4 bits", "16 bits") if estimate.is_packed else ("", "4 bits")
    text = (
        f"gradients travel between nodes at {estimate.bandwidth / factor:.1f} {unit}. Of a step's {1000 * step:.1f} "
        f"ms, the exchange{own_name} takes {1000 * exchange:.1f} ms; one in {other_name} would take about "
        f"{1000 * other:.1f} ms."
    )
    gain = other - exchange if estimate.is_packed else exchange - other
    pays = gain > MIN_GAIN * step
    if estimate.is_packed and not pays:
        return f"{text} 4 bits do not pay here, so {advice.for_16_bits}."
    if pays and gain > MIN_SAVED_SECONDS and not estimate.is_packed and advice.for_4_bits:
        return f"{text} To use them, {advice.for_4_bits}."
    return text
