"""Infrequent averaging with an outer optimizer: DiLoCo averages over all replicas, and NoLoCo with neighbors.

Every step computes `x <- x + u(x, g)`. Every `period` steps, the replicas start to compute the average a of their
models. They take the outer step `delay` steps later:

`d = theta - a`,  `m <- mu m + d`,  `theta <- theta - eta (d + mu m)`,  `x <- xi x + (1 - xi) theta`

DiLoCo uses `a = 11^T/n x` and the Nesterov step above, and ignores W. NoLoCo uses `a = W x` and the heavy-ball step
`theta <- theta - eta m`, and assumes that W is doubly stochastic. With eta = 1 and mu = 0, they reduce to local SGD and
`periodic_gossip`, respectively.

Memory: theta and m, plus the average during the delay. Communication per rank and period: one average.

Sources: Douillard et al., DiLoCo (2023), arXiv:2311.08105, and Streaming DiLoCo (2025), arXiv:2501.18512, for the
delay; Kolehmainen et al., NoLoCo (2025), arXiv:2506.10911, whose rule we interpret as one average of x.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, assign, copies
from hvd_gossip.algorithms.drift import drives_apart, stable_momentum, tried_rounds
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.compression import four_bits
from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.graphs import Schedule
from hvd_gossip.mixing.base import Average, Buffers, Mixer, average_later, finish_later, overlaps
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES, real_rows, round_to, sent_dtype
from hvd_gossip.mixing.kernels.segments import BLOCK, count_blocks
from hvd_gossip.mixing.kernels.updates import lerp, subtract
from hvd_gossip.mixing.packed_means import Packed, Place
from hvd_gossip.mixing.writes import Write
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_integer, check_number, check_range

__all__ = ["DiLoCo", "NoLoCo"]

CHECKSUMS = 32_749
"""A prime that is small enough for exact sums of squares."""


class State(NamedTuple):
    """The state of an outer optimizer.

    Attributes:
        outer: theta.
        momentum: m.
        pending_average: a until it is applied, else nothing.
        scales: those of the 4-bit format, once it has been used.
    """

    outer: list[Tensor]
    momentum: list[Tensor]
    pending_average: list[Tensor]
    scales: list[Tensor]


class OuterOptimizer(Algorithm):
    """What both methods share; see `DiLoCo` for the arguments."""

    is_global: ClassVar[bool]

    def __init__(self, period: int, outer_lr: float, outer_momentum: float, delay: int, xi: float) -> None:
        name = self.name
        self.period = check_integer("period", period, algorithm=name)
        self.outer_lr = check_range("outer_lr", outer_lr, 1e-6, 10, algorithm=name)
        self.outer_momentum = check_number(
            "outer_momentum",
            outer_momentum,
            lambda mu: 0 <= mu < 1,
            "a number of at least 0 and below 1",
            algorithm=name,
        )
        self.delay = check_integer("delay", delay, minimum=0, algorithm=name)
        self.xi = check_range("xi", xi, 0, 1, algorithm=name)
        if self.delay >= self.period:
            raise ValueError(
                f"algorithm {name!r}: delay must be less than period, but got delay = {delay} and period = {period}."
            )
        self.averages_globally = self.is_global
        self.capabilities = Capabilities(
            averages_later=self.delay > 0,
            allows_compression=not self.is_global,
            shares_state=True,
            has_state_per_parameter=True,
        )

    def round_of(self, step_index: int) -> int:
        # A round lasts until its average has arrived.
        return max(0, step_index - self.delay) // self.period

    def averaged_steps(self, step_count: int, state: State) -> int:
        return self.round_of(step_count) * self.period

    def init(self, x: Buffers) -> State:
        return State(copies(x), [torch.zeros_like(b) for b in x], [], [])

    def keeps_parameters(self, state: State) -> bool:
        return True

    def follow(self, write: Write, state: State) -> None:
        if state.pending_average:
            write.apply(state.pending_average)
        # Small writes are a part of the inner steps.
        if write.replaces:
            write._replace(masks=write.replaced_masks).apply(state.outer)
            for m, mask in zip(state.momentum, write.replaced_masks, strict=True):
                m.masked_fill_(mask, 0)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        local.update()
        steps, mu = local.step_index + 1, self.outer_momentum
        if steps % self.period == 0:
            state = state._replace(pending_average=copies(x))
            self._start_average(mixer, state, steps // self.period)
        if not state.pending_average or steps % self.period != self.delay:
            return state
        finish_later(mixer)
        for b, theta, m, a in zip(x, state.outer, state.momentum, state.pending_average, strict=True):
            d = subtract(theta, a, out=a)
            m.mul_(mu).add_(d)
            theta.sub_(d.add_(m, alpha=mu) if self.is_global else m, alpha=self.outer_lr)
            lerp(b, theta, 1 - self.xi, out=b)
        return state._replace(pending_average=[])

    def _start_average(self, mixer: Mixer, state: State, number: int) -> None:
        average_later(mixer, Average(state.pending_average, self.is_global), partial(assign, state.pending_average))


class DiLoCo(OuterOptimizer):
    """Local SGD that applies Nesterov momentum to the mean change of the model in each period.

    Args:
        period: the number of steps between averages.
        outer_lr: the learning rate eta of the outer optimizer.
        outer_momentum: the momentum mu of the outer optimizer.
        delay: the number of steps with which the communication overlaps. Must be less than `period`.
        xi: the weight of a replica's own model in the outer step. With 0, the updates made during the delay are lost.
        compression: "none", "bf16", "fp16", or "int4" for 4.4 bits per value. Only the changes `x - theta` and their
            mean are rounded, never the model.

    Raises:
        ValueError: an option is out of range.
    """

    name, is_global = "diloco", True

    def __init__(
        self,
        period: int = 100,
        outer_lr: float = 0.7,
        outer_momentum: float = 0.9,
        delay: int = 0,
        xi: float = 0.0,
        compression: str = "none",
    ) -> None:
        super().__init__(period, outer_lr, outer_momentum, delay, xi)
        spec_string.check_choice("compression", compression, COMPRESSION_DTYPES, owner="algorithm 'diloco'")
        self.compression = compression

    def _start_average(self, mixer: Mixer, state: State, number: int) -> None:
        if self.compression != "none" and differ(mixer, [*state.outer, *state.momentum], state.scales):
            # A mean of changes would never repair that.
            mixer.allreduce_mean([*state.outer, *state.momentum])
            state.scales.clear()
        if self.compression == "int4":
            start_packed_average(mixer, state, number)
            return
        if (dtype := COMPRESSION_DTYPES[self.compression]) is None:
            super()._start_average(mixer, state, number)
            return

        def add_outer(means: Buffers) -> None:
            for a, theta, mean in zip(state.pending_average, state.outer, means, strict=True):
                torch.add(theta, mean, out=a)

        changes = (subtract(a, theta, out=a) for a, theta in zip(state.pending_average, state.outer, strict=True))
        rounded = [d if d.is_complex() else round_to(d, sent_dtype(d.dtype, dtype)) for d in changes]
        average_later(mixer, Average(rounded, is_global=True), add_outer)


def differ(mixer: Mixer, vectors: Buffers, scales: Buffers) -> bool:
    """Return whether vectors or scales differ between replicas. Those of a simulator share their scales."""
    rows = [row for vector in vectors for row in torch.atleast_2d(vector)]
    numbers = torch.tensor([number % CHECKSUMS for number in checksums([*rows, *scales])], device="cpu")
    own = numbers[: len(rows)].view(len(vectors), *vectors[0].shape[:-1]).sum(0)
    checksum = ((own + numbers[len(rows) :].sum()) % CHECKSUMS).double()
    moments = torch.stack([checksum, checksum.square()], dim=-1)
    mixer.allreduce_mean([moments])
    mean, mean_square = moments.flatten()[:2].tolist()
    # The variance of integers that differ is at least about 1/n.
    return bool(mean_square - mean**2 > 0.25 / mixer.size)


class PackedChanges(Packed):
    """Changes of the model in the format of the 4-bit mean, without its error feedback."""

    def __init__(self, changes: Buffers, scales: Buffers) -> None:
        self._scales = scales
        vectors = []
        for change, own in zip(changes, scales, strict=True):
            rows = [four_bits.pack(row, no_errors(own), own)[0] for row in torch.atleast_2d(change)]
            vectors.append(torch.stack(rows).squeeze(0))
        super().__init__(vectors, four_bits.BLOCK_BYTES, "the parameters")

    def sum(self, parts: Tensor, factor: float, place: Place) -> Tensor:
        # MPI sums in main memory.
        scales = self._scales[place.vector][place.first_block * BLOCK :][: parts.shape[1] // self.block_bytes * BLOCK]
        scales = scales.to(parts.device)
        return four_bits.add_up(parts, factor, no_errors(scales), scales)[0]


def no_errors(scales: Tensor) -> Tensor:
    return torch.zeros_like(scales, dtype=torch.bfloat16)


def start_packed_average(mixer: Mixer, state: State, number: int) -> None:
    """Start DiLoCo's average with this number in 4 bits. The first one begins with an exact mean."""
    pairs = [(real_rows(a), real_rows(theta)) for a, theta in zip(state.pending_average, state.outer, strict=True)]
    changes = [subtract(a, theta, out=a) for a, theta in pairs]
    # Scales that were carried over to other buffers have the dtype of the parameters, and are measured again.
    expected = [(count_blocks(change.shape[-1]) * BLOCK, torch.int16) for change in changes]
    if [(len(scales), scales.dtype) for scales in state.scales] != expected:
        # What is rounded away is lost here, so the scales have to be right from the start.
        magnitudes = [change.abs() for change in changes]
        mixer.allreduce_mean(magnitudes)
        state.scales[:] = [four_bits.sizes_of(torch.atleast_2d(vector)[0]) for vector in magnitudes]

    def add_outer(means: Buffers) -> None:
        for (a, theta), mean, scales in zip(pairs, means, state.scales, strict=True):
            a.copy_(theta + four_bits.unpack(mean, scales, age=number)[: a.shape[-1]])

    packed = PackedChanges(changes, state.scales)
    mixer.start_packed(packed, in_background=overlaps(mixer, Average(state.pending_average))).then(add_outer)


class NoLoCo(OuterOptimizer):
    """Periodic D-PSGD with momentum on the step toward the neighbors' mean. The paper uses `random_matching`.

    See `DiLoCo` for the arguments.
    """

    name, is_global = "noloco", False

    def __init__(
        self, period: int = 50, outer_lr: float = 0.7, outer_momentum: float = 0.5, delay: int = 0, xi: float = 0.0
    ) -> None:
        super().__init__(period, outer_lr, outer_momentum, delay, xi)

    def prepare(self, schedule: Schedule) -> Schedule:
        """Return the schedule.

        Raises:
            ValueError: the momentum drives the replicas apart on it.
        """
        rounds = tried_rounds(schedule)
        if drives_apart(rounds, self.outer_lr, self.outer_momentum):
            safe = stable_momentum(rounds, self.outer_lr, self.outer_momentum)
            raise ValueError(
                f"algorithm 'noloco' drives replicas apart on graph {schedule.name!r} with outer_momentum = "
                f"{self.outer_momentum:g}. Use {'a lower outer_lr' if safe is None else f'outer_momentum={safe:g}'}."
            )
        return super().prepare(schedule)
