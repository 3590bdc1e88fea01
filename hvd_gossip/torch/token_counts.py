"""The number of tokens in a step of all ranks, for methods whose steps must not wait for all of them."""

from __future__ import annotations

import torch
from torch import Tensor

from hvd_gossip.torch.collective_ops.allreduce import allreduce
from hvd_gossip.torch.collective_ops.reduce_op import Sum

__all__ = ["TokenEstimate"]

LONGEST_INTERVAL = 64
"""The ranks add up their counts in steps 1, 2, 4 and so on, and later once in this many steps."""


class TokenEstimate:
    """Estimates the count from earlier steps. If all ranks divide by the same number, every token counts the same."""

    def __init__(self) -> None:
        self._steps = 0
        self._own_tokens: Tensor | int = 0
        self._tokens = 0.0
        self._batches = 0.0
        self._new_batches = 0

    def count_step(self, own: Tensor, batches: int) -> Tensor:
        """Return the estimate for a step in which this rank has these tokens. All ranks call this in every step."""
        self._steps += 1
        self._own_tokens = self._own_tokens + own.long()
        self._new_batches += batches
        if self._steps.bit_count() == 1 or self._steps % LONGEST_INTERVAL == 0:
            self._add_up()
        estimate = batches * self._tokens / self._batches
        # With rare labels, an estimate could give a rank more than the weight of all ranks together.
        return own.float().clamp(min=max(1.0, estimate))

    def _add_up(self) -> None:
        own = torch.tensor([int(self._own_tokens)], device="cpu")
        total = int(allreduce(own, name="token_count", op=Sum))
        # Older steps fade, because the lengths of the texts may change during a run.
        self._tokens = self._tokens / 2 + total
        self._batches = self._batches / 2 + self._new_batches
        self._own_tokens = 0
        self._new_batches = 0
