"""The settings that a controller chooses from, ordered by how much they send.

A setting is a *rung* of a ladder. From rung 0 upwards, the groups grow or the values get more bits. Each rung below 0
doubles the period between averages. A *ratio* is an excess loss as a multiple of its limit.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

from hvd_gossip.algorithms.feedback.delays import Delays

__all__ = ["BitLadder", "GroupLadder", "Ladder", "Setting"]

DELAY_SPREAD = 0.7
"""What a delay adds to the excess loss, where pairs without a delay have 1."""
ROUNDING_SPREAD = 2.0
"""What rounding to b bits adds to the excess loss is this times `4^-b`, in the same unit."""
AUTOMATIC_BITS = (2, 3, 4, 5)
BITS_WITH_SQUARES = (4, 5)
"""With Adam or clipping, fewer bits raise the final loss by more than the excess loss shows. With Adam they would also
save little, since the squares take 4 bits in any case."""
FEW_REPLICAS = 16
"""With more replicas, the excess loss of rounding counts `sqrt(n / FEW_REPLICAS)` times. It misses the rounding error
of the mean, which does not shrink with n as the noise of the mean gradient does."""
ONE_BIT_RATIO = 0.25
"""An unlimited run goes down to one bit below this part of the limit, and back above the limit. One bit about doubles
the excess loss of a delay, and diverges with blocking averages at high learning rates."""


class Setting(NamedTuple):
    """How the replicas average on one rung.

    Attributes:
        group_level: the argument of `GroupCycle.partition` that selects the size of the groups.
        group_size: the number of ranks in the largest group.
        period: the number of steps from one average to the next.
        bits: of each value, or None for exact averages.
    """

    group_level: int
    group_size: int
    period: int
    bits: int | None


class Ladder(ABC):
    """Knows the settings, and predicts their excess loss from that of the current one.

    Args:
        sizes: the group sizes of a `GroupCycle`.
        max_period: the most steps from one average to the next.
        delays: the policy for delays, which also change the excess loss.

    Attributes:
        has_one_bit: whether few-bit averages send a single bit on rung 0 of an unlimited run.
        has_squares: whether the replicas share their second moments, or have clipped their gradients.
    """

    has_one_bit = False
    has_squares = False

    def __init__(self, sizes: Sequence[int], max_period: int, delays: Delays) -> None:
        self.sizes = sizes
        self.max_period = max_period
        self.delays = delays
        self.lowest = -(max_period - 1).bit_length()

    @property
    @abstractmethod
    def highest(self) -> int:
        """The rung that sends the most."""

    @property
    @abstractmethod
    def delayed_rung(self) -> int:
        """The rung on which delays begin and end."""

    @abstractmethod
    def setting(self, rung: int) -> Setting:
        """Return the setting of a rung."""

    @abstractmethod
    def spread(self, rung: int) -> float:
        """Return a number that the excess loss of a rung is roughly proportional to."""

    @abstractmethod
    def predict_delays(self, rung: int, ratio: float) -> float | None:
        """Return the ratio that delays would have on `delayed_rung`, or None if this rung does not tell."""

    def observe(self, rung: int, ratio: float) -> None:  # noqa: B027
        """Take note of a ratio before the controller acts on it."""

    def next_rung(self, rung: int, ratio: float) -> int:
        """Return the rung that should follow one with this ratio."""
        if ratio > 1:
            higher = range(rung + 1, self.highest)
            return next((up for up in higher if ratio * self.spread(up) <= self.spread(rung)), self.highest)
        return max(self.lowest, rung - 1) if ratio < 0.5 else rung

    def _period(self, rung: int) -> int:
        return min(self.max_period, 1 << max(0, -rung))


class GroupLadder(Ladder):
    """Exact averages, from pairs up to a single group."""

    @property
    def highest(self) -> int:
        return len(self.sizes) - 1

    @property
    def delayed_rung(self) -> int:
        return self.highest

    def setting(self, rung: int) -> Setting:
        level = max(0, rung)
        return Setting(level, self.sizes[min(level, self.highest)], self._period(rung), None)

    def spread(self, rung: int) -> float:
        _, size, period, _ = self.setting(rung)
        return period / max(1, size - 1) + DELAY_SPREAD * self.delays.have_begun

    def predict_delays(self, rung: int, ratio: float) -> float | None:
        if self.delays.have_begun:
            return ratio * self.spread(self.highest) / self.spread(rung)
        if rung == self.highest > 0:
            # A single group has no excess loss.
            return None
        return ratio * DELAY_SPREAD / self.spread(rung)


class BitLadder(Ladder):
    """Few-bit averages of all replicas. See `Ladder` for the other arguments.

    Args:
        bits: a fixed number of bits, or None to choose it.
    """

    delayed_rung = 0

    def __init__(self, sizes: Sequence[int], max_period: int, delays: Delays, bits: int | None = None) -> None:
        super().__init__(sizes, max_period, delays)
        self._fixed_bits = bits

    @property
    def _bits(self) -> Sequence[int]:
        if self._fixed_bits:
            return (self._fixed_bits,)
        return BITS_WITH_SQUARES if self.has_squares else AUTOMATIC_BITS

    @property
    def highest(self) -> int:
        return len(self._bits) - 1

    def setting(self, rung: int) -> Setting:
        bits = 1 if self.has_one_bit and self._allows_one_bit(rung) else self._bits_of(rung)
        return Setting(len(self.sizes) - 1, self.sizes[-1], self._period(rung), bits)

    def spread(self, rung: int) -> float:
        rounding = ROUNDING_SPREAD * 4.0 ** -self._bits_of(rung)
        return rounding + DELAY_SPREAD * (self._period(rung) - 1 + self.delays.have_begun)

    def predict_delays(self, rung: int, ratio: float) -> float | None:
        if self.delays.have_begun:
            # With a longer period, shortening that comes first.
            return ratio if rung >= 0 else None
        return self._weighted(rung, ratio) * DELAY_SPREAD / self.spread(rung)

    def observe(self, rung: int, ratio: float) -> None:
        threshold = 1.0 if self.has_one_bit else ONE_BIT_RATIO
        self.has_one_bit = self._allows_one_bit(rung) and ratio * self._rounding_weight < threshold

    def next_rung(self, rung: int, ratio: float) -> int:
        if self.delays.have_begun and rung >= 0 and ratio > 1:
            # A delay causes far more excess loss than rounding does, so more bits would not help.
            return rung
        ratio = self._weighted(rung, ratio)
        if ratio > 1 or rung <= 0:
            return super().next_rung(rung, ratio)
        return rung - 1 if ratio * self.spread(rung - 1) < self.spread(rung) else rung

    def _bits_of(self, rung: int) -> int:
        return self._bits[min(max(0, rung), self.highest)]

    def _allows_one_bit(self, rung: int) -> bool:
        return self._bits is AUTOMATIC_BITS and self.delays.are_unlimited and rung == 0 and self.max_period == 1

    @property
    def _rounding_weight(self) -> float:
        return max(1.0, self.sizes[-1] / FEW_REPLICAS) ** 0.5

    def _weighted(self, rung: int, ratio: float) -> float:
        is_due_to_rounding = rung >= 0 and not self.delays.have_begun
        return ratio * self._rounding_weight if is_due_to_rounding else ratio
