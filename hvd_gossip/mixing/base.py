"""The mixer protocol: a mixer replaces x by W(t) x, and every synchronous algorithm is written against it.

Over MPI a mixer holds one row of W and x is this rank's flat buffer, `[d]`; in the simulator it holds all rows and x is
`[n, d]` (`hvd_gossip.mixing.matrix`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol, runtime_checkable

import torch
from torch import Tensor

from hvd_gossip.mixing.traffic import Traffic

__all__ = [
    "AsynchronousMixer",
    "Average",
    "Buffers",
    "Compressor",
    "DelegatingMixer",
    "IdentityMixer",
    "Mixer",
    "NeighborhoodMixer",
    "assign",
    "average_later",
    "copies",
    "finish_later",
    "mean_scalar",
    "require_asynchronous",
    "require_neighborhood",
]

Buffers = Sequence[Tensor]
"""A point in parameter space: one contiguous tensor for each dtype and device."""


def copies(x: Buffers) -> list[Tensor]:
    """Return copies of the buffers."""
    return [buffer.clone() for buffer in x]


def assign(x: Buffers, values: Buffers) -> None:
    """Copy values into the buffers: `x <- values`."""
    for buffer, value in zip(x, values, strict=True):
        buffer.copy_(value)


class Average(NamedTuple):
    """A call of a mixer.

    Attributes:
        buffers: what is averaged.
        is_global: whether it is `allreduce_mean` rather than `mix`.
    """

    buffers: Buffers
    is_global: bool = False


class Mixer(Protocol):
    """Averaging with the neighbors of the current round.

    Attributes:
        size: the number of replicas.
        traffic: what this rank has sent so far.
    """

    size: int
    traffic: Traffic

    def set_round(self, round: int, epoch: int) -> None:
        """Make W(t) the mixing matrix of this round; schedules keep no clock of their own."""

    def mix(self, buffers: Buffers) -> None:
        """Replace x by `W(t) x` in place, for each buffer; sums in float32 or better, rounded once."""

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Replace x by `11^T/n x` in place, whatever the graph; sums in float32 or better, rounded once."""


class Compressor(Protocol):
    """A compressor C of vectors: `hvd_gossip.compression`."""

    def nbytes(self, length: int, dtype: torch.dtype) -> int: ...
    def encode(self, x: Tensor, seed: int) -> Tensor: ...
    def decode(self, payload: Tensor, out: Tensor, seed: int) -> Tensor: ...


@runtime_checkable
class NeighborhoodMixer(Mixer, Protocol):
    """A mixer between single replicas, of which each has a row of W."""

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        """Return C(x) and W(t) C(x); only C(x) is sent. `seed` is the same on all ranks, another one in each round."""

    def self_weight(self) -> float | Tensor:
        """Return `W[i, i](t)`: one number, or in the simulator a column of them."""


@runtime_checkable
class AsynchronousMixer(Mixer, Protocol):
    """A mixer whose exchanges go on at any time, while the replicas compute."""

    def newest(self, buffers: Buffers) -> AbstractContextManager[None]:
        """Make x what the exchanges have made of it so far; inside, it belongs to this replica alone."""


def require_asynchronous(mixer: Mixer) -> AsynchronousMixer:
    """Return the mixer if its exchanges need no common clock.

    Raises:
        ValueError: all replicas have to call it together.
    """
    if not isinstance(mixer, AsynchronousMixer):
        raise ValueError(f"got {type(mixer).__name__}, where all replicas average together: give an asynchronous mixer")
    return mixer


def require_neighborhood(mixer: Mixer) -> NeighborhoodMixer:
    """Return the mixer if it works between single replicas.

    Raises:
        ValueError: it averages over groups or over all replicas.
    """
    if not isinstance(mixer, NeighborhoodMixer):
        raise ValueError(
            f"got {type(mixer).__name__}, which has no neighbors of single replicas: use a graph, and leave group_size "
            "out"
        )
    return mixer


def average_later(mixer: Mixer, average: Average, then: Callable[[Buffers], None]) -> None:
    """Hand an average to a function: at once, or by `finish_later` where the mixer can work behind the computation.

    Afterwards the buffers hold any values, and may be written. An average with neighbors ends with its round.
    """
    start = getattr(mixer, "average_later", None)
    if start is None or not start(average, then):
        mixer.allreduce_mean(average.buffers) if average.is_global else mixer.mix(average.buffers)
        then(average.buffers)


def finish_later(mixer: Mixer) -> None:
    """Complete what `average_later` has begun; a rank may call it alone."""
    if finish := getattr(mixer, "finish_later", None):
        finish()


def mean_scalar(mixer: Mixer, value: Tensor) -> float:
    """Return the mean over all replicas of a number that each has; the same number on every rank.

    Args:
        mixer: does the averaging.
        value: a scalar on a rank, or in the simulator `[n]`.
    """
    mean = value.double().unsqueeze(-1).clone()
    mixer.allreduce_mean([mean])
    return float(mean.flatten()[0])


class DelegatingMixer:
    """A mixer that passes everything on to another; subclasses change what they need.

    Args:
        mixer: does the averaging.
    """

    def __init__(self, mixer: Mixer) -> None:
        self._mixer, self.size, self.traffic = mixer, mixer.size, mixer.traffic

    def set_round(self, round: int, epoch: int) -> None:
        self._mixer.set_round(round, epoch)

    def mix(self, buffers: Buffers) -> None:
        self._mixer.mix(buffers)

    def allreduce_mean(self, buffers: Buffers) -> None:
        self._mixer.allreduce_mean(buffers)

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        return require_neighborhood(self._mixer).mix_compressed(buffers, compressor, seed)

    def self_weight(self) -> float | Tensor:
        return require_neighborhood(self._mixer).self_weight()


class IdentityMixer:
    """A mixer that leaves x as it is, and sends nothing.

    Args:
        size: the number of replicas.
        traffic: what they have sent so far.
    """

    def __init__(self, size: int, traffic: Traffic) -> None:
        self.size, self.traffic = size, traffic

    def set_round(self, round: int, epoch: int) -> None:
        """Do nothing: every round is alike."""

    def mix(self, buffers: Buffers) -> None:
        """Leave the buffers as they are."""

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Leave the buffers as they are."""

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        """Return C(x) twice."""
        decoded = [
            compressor.decode(compressor.encode(x, seed + index), x.new_empty(x.shape), seed + index)
            for index, x in enumerate(buffers)
        ]
        return decoded, [x.clone() for x in decoded]

    def self_weight(self) -> float:
        """Return 1."""
        return 1.0
