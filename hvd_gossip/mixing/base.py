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
    "assign",
    "average_later",
    "check_exact",
    "check_messages",
    "copies",
    "copy_to",
    "finish_later",
    "lacks_neighbors",
    "mean_scalar",
    "mix_last",
    "overlaps",
    "require_asynchronous",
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

    The methods for single neighbors have a dimension of *slots* before the last one, as many as the largest degree of
    the round's graph. A replica's neighbors take its first slots, in the order of their ranks.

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

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        """Return C(x) and `W(t) C(x)`, the latter in float32 or better. Only the bytes of C(x) are sent.

        `seed` must be the same on all ranks, and should differ between steps.
        """
        raise lacks_neighbors(self)

    def neighbor_allgather(self, buffers: Buffers) -> list[Tensor]:
        """Send each buffer to the neighbors, and return theirs as `[…, slots, length]`.

        Slots without a neighbor hold the replica's own buffer.
        """
        raise lacks_neighbors(self)

    def neighbor_alltoall(self, messages: Buffers) -> list[Tensor]:
        """Send each slot of `[…, slots, length]` to its neighbor, and return what the neighbors have sent.

        Messages may have any dtype and length. Slots without a neighbor are not sent, and return zeros.
        """
        raise lacks_neighbors(self)

    def neighbor_weights(self) -> Tensor:
        """Return `W[i, j](t)` as `[…, slots, 1]`, in float64 on the CPU. Slots without a neighbor have weight 0."""
        raise lacks_neighbors(self)

    def self_weight(self) -> float | Tensor:
        """Return `W[i, i](t)`: one number, or a column of them in the simulator."""
        raise lacks_neighbors(self)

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


def lacks_neighbors(mixer: object) -> ValueError:
    """Return the error of a mixer that averages over groups or over all replicas, and is asked for single ones."""
    return ValueError(
        f"This algorithm needs the neighbors of single replicas, but got {type(mixer).__name__}. Use a graph without "
        "group_size."
    )


def check_exact(compression: torch.dtype | None) -> None:
    """Raise a ValueError if a mixer is asked to round messages whose format the algorithm has chosen."""
    if compression is not None:
        raise ValueError("This algorithm chooses the format of its own messages. Remove `compression`.")


def check_messages(messages: Buffers, shape: tuple[int, ...]) -> None:
    """Raise a ValueError unless the dimensions of some messages, apart from the last one, are these."""
    for message in messages:
        if message.shape[:-1] != shape or not message.ndim:
            expected = ", ".join([*map(str, shape), "length"])
            raise ValueError(f"Expected messages of shape [{expected}], but got {list(message.shape)}.")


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
    else:
        average_now(mixer, average)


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
        return self._mixer.mix_compressed(buffers, compressor, seed)

    def neighbor_allgather(self, buffers: Buffers) -> list[Tensor]:
        return self._mixer.neighbor_allgather(buffers)

    def neighbor_alltoall(self, messages: Buffers) -> list[Tensor]:
        return self._mixer.neighbor_alltoall(messages)

    def neighbor_weights(self) -> Tensor:
        return self._mixer.neighbor_weights()

    def self_weight(self) -> float | Tensor:
        return self._mixer.self_weight()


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
