"""The mixer protocol: a mixer replaces x by W(t) x, and every synchronous algorithm is written against it.

Over MPI a mixer holds one row of W and x is this rank's flat buffer, `[d]`; in the simulator it holds all rows and x is
`[n, d]` (`hvd_gossip.mixing.matrix`).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol, cast

import torch
from torch import Tensor

from hvd_gossip.mixing.packed_means import Packed
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.work import Buffers, Work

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
    "copy_to",
    "finish_later",
    "mean_scalar",
    "mix_last",
    "overlaps",
    "require_asynchronous",
    "require_neighborhood",
]


def copies(x: Buffers) -> list[Tensor]:
    """Return copies of the buffers."""
    return [buffer.clone() for buffer in x]


def assign(x: Buffers, values: Buffers) -> None:
    """Copy values into the buffers: `x <- values`."""
    for buffer, value in zip(x, values, strict=True):
        buffer.copy_(value)


def copy_to(out: Buffers | None, x: Buffers) -> Buffers:
    """Return the values of x in `out`, or in new buffers if that is None."""
    if out is None:
        return copies(x)
    if out is not x:
        assign(out, x)
    return out


class Average(NamedTuple):
    """A description of an average.

    Attributes:
        buffers: what is averaged.
        is_global: whether the average is over all replicas, like `allreduce_mean`, or over neighbors, like `mix`.
    """

    buffers: Buffers
    is_global: bool = False


class Mixer(Protocol):
    """Averages buffers with the neighbors of the current round.

    `mix` and `allreduce_mean` always block. To average in the background, call `start`. Sums are taken in float32 or
    better and rounded once.

    Attributes:
        size: the number of replicas.
        traffic: what this rank has sent so far.
    """

    size: int
    traffic: Traffic

    def set_round(self, round: int, epoch: int) -> None:
        """Make W(t) the mixing matrix of this round; schedules do not count rounds themselves."""

    def mix(self, buffers: Buffers) -> None:
        """Replace each buffer x by `W(t) x`, in place."""

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Replace each buffer by its mean over all replicas, in place, regardless of the graph."""

    def can_overlap(self, average: Average) -> bool:
        """Return whether `start` would run this average in the background."""
        return False

    def start(self, average: Average, out: Buffers | None = None) -> Work:
        """Start an average. A mixer that cannot run it in the background completes it before it returns.

        Args:
            average: what to average. An average with neighbors is completed at the end of its round at the latest.
            out: where the result goes; this may be `average.buffers`. Until the `Work` has been awaited, do not use
                `out` and do not change `average.buffers`. By default the mixer takes a copy, so that the buffers may
                be changed at once. The result is then valid until the next call with the same buffers.
        """
        result = copy_to(out, average.buffers)
        average_now(self, average._replace(buffers=result))
        return Work(result, result)

    def start_packed(self, packed: Packed, in_background: bool = False) -> Work:
        """Start the mean of packed vectors over all replicas. Its result has one packed vector for each of them.

        :meta private:
        """
        raise ValueError(f"{type(self).__name__} cannot average in a few bits. Use exact averages instead.")

    def wait_all(self) -> None:
        """Wait for the averages that the algorithm has started for a later step. A rank may call this alone."""
        return


class Compressor(Protocol):
    """A compressor C of vectors: `hvd_gossip.compression`."""

    def nbytes(self, length: int, dtype: torch.dtype) -> int: ...
    def encode(self, x: Tensor, seed: int) -> Tensor: ...
    def decode(self, payload: Tensor, out: Tensor, seed: int) -> Tensor: ...


class NeighborhoodMixer(Mixer, Protocol):
    """A mixer between single replicas, each of which has a row of W."""

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        """Return C(x) and W(t) C(x); only C(x) is sent. `seed` is the same on all ranks and differs between rounds."""

    def self_weight(self) -> float | Tensor:
        """Return `W[i, i](t)`: one number, or a column of them in the simulator."""


class AsynchronousMixer(Mixer, Protocol):
    """A mixer whose exchanges go on at any time, while the replicas compute."""

    def newest(self, buffers: Buffers) -> AbstractContextManager[None]:
        """Make x what the exchanges have made of it so far; inside, it belongs to this replica alone."""


def require_asynchronous(mixer: Mixer) -> AsynchronousMixer:
    """Return the mixer if its exchanges need no common clock.

    Raises:
        ValueError: all replicas have to call it together.
    """
    if not hasattr(mixer, "newest"):
        raise ValueError(f"This algorithm needs an asynchronous mixer, but got {type(mixer).__name__}.")
    return cast("AsynchronousMixer", mixer)


def require_neighborhood(mixer: Mixer) -> NeighborhoodMixer:
    """Return the mixer if it works between single replicas.

    Raises:
        ValueError: it averages over groups or over all replicas.
    """
    if not (hasattr(mixer, "mix_compressed") and hasattr(mixer, "self_weight")):
        raise ValueError(
            f"This algorithm needs neighbors of single replicas, but got {type(mixer).__name__}. Use a graph without "
            "group_size."
        )
    return cast("NeighborhoodMixer", mixer)


def average_now(mixer: Mixer, average: Average) -> None:
    """Do an average in place, and block until it is complete."""
    if average.is_global:
        mixer.allreduce_mean(average.buffers)
    else:
        mixer.mix(average.buffers)


def overlaps(mixer: Mixer, average: Average) -> bool:
    """Return whether a mixer can run an average in the background; a user's own may have the blocking methods only."""
    return hasattr(mixer, "can_overlap") and mixer.can_overlap(average)


def mix_last(mixer: Mixer, x: Buffers, is_global: bool = False) -> None:
    """Average the parameters as the last operation of a step, which must not use them afterwards.

    With `overlap`, the average only starts here, and is awaited when the model next uses the parameters.
    """
    average = Average(x, is_global)
    if overlaps(mixer, average):
        mixer.start(average, out=x)
    elif is_global:
        mixer.allreduce_mean(x)
    else:
        mixer.mix(x)


def average_later(mixer: Mixer, average: Average, then: Callable[[Buffers], None]) -> None:
    """Start an average, and pass its result to a function by the time that `finish_later` returns.

    Afterwards the buffers hold undefined values and may be overwritten.
    """
    if overlaps(mixer, average):
        mixer.start(average).then(then)
    else:
        average_now(mixer, average)
        then(average.buffers)


def finish_later(mixer: Mixer) -> None:
    """Wait for the averages that `average_later` has started. A rank may call this alone."""
    if hasattr(mixer, "wait_all"):
        mixer.wait_all()


def mean_scalar(mixer: Mixer, value: Tensor) -> float:
    """Return the mean over all replicas of a number that each has; the same number on every rank.

    Args:
        mixer: does the averaging.
        value: a scalar on a rank, or in the simulator `[n]`.
    """
    mean = value.double().unsqueeze(-1).clone()
    mixer.allreduce_mean([mean])
    return float(mean.flatten()[0])


class DelegatingMixer(Mixer):
    """A mixer that passes the blocking calls on to another one. `start` blocks too, so subclasses see every average.

    Args:
        mixer: does the averaging.
    """

    def __init__(self, mixer: Mixer) -> None:
        self._mixer = mixer
        self.size = mixer.size
        self.traffic = mixer.traffic

    def set_round(self, round: int, epoch: int) -> None:
        self._mixer.set_round(round, epoch)

    def mix(self, buffers: Buffers) -> None:
        self._mixer.mix(buffers)

    def allreduce_mean(self, buffers: Buffers) -> None:
        self._mixer.allreduce_mean(buffers)

    def start_packed(self, packed: Packed, in_background: bool = False) -> Work:
        return self._mixer.start_packed(packed, in_background)

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        return require_neighborhood(self._mixer).mix_compressed(buffers, compressor, seed)

    def self_weight(self) -> float | Tensor:
        return require_neighborhood(self._mixer).self_weight()


class IdentityMixer(Mixer):
    """A mixer that leaves x as it is, and sends nothing.

    Args:
        size: the number of replicas.
        traffic: what they have sent so far.
    """

    def __init__(self, size: int, traffic: Traffic) -> None:
        self.size = size
        self.traffic = traffic

    def set_round(self, round: int, epoch: int) -> None:
        """Do nothing: every round is alike."""

    def mix(self, buffers: Buffers) -> None:
        """Leave the buffers as they are."""

    def allreduce_mean(self, buffers: Buffers) -> None:
        """Leave the buffers as they are."""

    def start_packed(self, packed: Packed, in_background: bool = False) -> Work:
        """Return the vectors as their own mean."""
        return Work(packed.vectors, packed.vectors)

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
