"""The number of bits of few-bit averages, and their delay, as a function of the excess loss."""

from __future__ import annotations

from collections.abc import Sequence

from hvd_gossip.algorithms.feedback.controller import DELAY_SPREAD, DELAY_WEIGHT, SHORT_RUN, UNLIMITED_RUN, Controller

__all__ = ["BitController"]

LADDER = (2, 3, 4, 5)
"""The numbers of bits that the excess loss chooses from."""
ROUNDING_SPREAD = 2.0
"""What rounding to b bits adds to the excess loss is this times `4^-b`, where pairs without a delay have 1."""
FEW_REPLICAS = 16
"""With more replicas, the excess loss of rounding counts `sqrt(n / FEW_REPLICAS)` times. It misses the rounding error
of the mean, which does not shrink with n as the noise of the mean gradient does."""
MAX_BITS_FOR_ONE = 2
"""Up to so many bits, the squared gradients travel in one bit instead of two."""
EARLY_ROUNDS = 200
"""In so many averages they have two bits in any case. Gradients differ most in size early in training, and one bit cost
schedules of about 100 steps 2 % of their loss."""
BLOCKING_ROUNDS = 30
"""After so many averages, one step weighs little in a second moment, and blocking steps delay their squares too."""
ONE_BIT_RATIO = 0.25
"""An unlimited run goes down to one bit below this part of the limit, and back above the limit. One bit about doubles
the excess loss of a delay, and diverges with blocking averages at high learning rates."""


class BitController(Controller):
    """A controller whose groups always hold all replicas, and whose levels are numbers of bits.

    Args:
        sizes: as for `Controller`; only the last one counts.
        tolerance: in units of the loss.
        max_period: the most steps from one average to the next.
        may_delay: whether an average may arrive after the next gradient has been computed.
        bits: a fixed number of bits, or None to choose it.
        nodes: the node of each replica, or nothing if each replica counts as a node.
    """

    rounds = True

    def __init__(
        self,
        sizes: Sequence[int],
        tolerance: float,
        max_period: int = 1,
        may_delay: bool = False,
        bits: int | None = None,
        nodes: tuple[int, ...] = (),
    ) -> None:
        self.nodes = nodes
        self._ladder = LADDER if bits is None else (bits,)
        super().__init__(sizes, tolerance, max_period, may_delay)

    @property
    def _highest(self) -> int:
        return len(self._ladder) - 1

    def size_of(self, level: int) -> int:
        return self.sizes[-1]

    def _bits_of(self, level: int) -> int:
        return self._ladder[min(max(0, level), self._highest)]

    @property
    def bits(self) -> int:
        if self.state.has_one_bit and self._may_use_one_bit:
            return 1
        return self._bits_of(self.level)

    @property
    def _may_use_one_bit(self) -> bool:
        is_automatic = len(self._ladder) > 1
        return is_automatic and self._max_run >= UNLIMITED_RUN and self.level == 0 and self._max_period == 1

    @property
    def square_bits(self) -> int:
        is_one_enough = self.bits <= MAX_BITS_FOR_ONE and self.state.round >= EARLY_ROUNDS
        return 1 if is_one_enough else super().square_bits

    @property
    def delays_squares(self) -> bool:
        return self.delays or (self.may_delay and self.state.round >= BLOCKING_ROUNDS)

    @property
    def lets_ranks_drift(self) -> bool:
        return self._max_run >= UNLIMITED_RUN

    @property
    def _rounding_weight(self) -> float:
        return max(1.0, self.group_size / FEW_REPLICAS) ** 0.5

    @property
    def _weight(self) -> float:
        is_due_to_rounding = self.level >= 0 and not self._max_run
        return self._rounding_weight if is_due_to_rounding else 1.0

    def _spread(self, level: int) -> float:
        rounding = ROUNDING_SPREAD * 4.0 ** -self._bits_of(level)
        return rounding + DELAY_SPREAD * (self._period_of(level) - 1 + bool(self._max_run))

    def _adjust_level(self, ratio: float) -> None:
        level = self.level
        if self._max_run and level >= 0 and ratio > 1:
            # A delay causes far more excess loss than rounding does, so more bits would not help.
            return
        ratio *= self._weight
        if ratio > 1 or level <= 0:
            super()._adjust_level(ratio)
        elif ratio * self._spread(level - 1) < self._spread(level):
            self.state.level = level - 1

    def _switch_delay(self, ratio: float) -> bool:
        threshold = 1.0 if self.state.has_one_bit else ONE_BIT_RATIO
        self.state.has_one_bit = self._may_use_one_bit and ratio * self._rounding_weight < threshold
        if self._max_run:
            if ratio <= DELAY_WEIGHT or self.level < 0:
                return False
            self.state.max_run = SHORT_RUN if ratio < 2 * DELAY_WEIGHT else 0
            return True
        if ratio * self._weight * DELAY_SPREAD > DELAY_WEIGHT * self._spread(self.level):
            return False
        self.state.max_run = 1
        self.state.level = 0
        return True
