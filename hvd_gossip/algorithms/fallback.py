"""The choice of the method when the user names none, and the fallback for optimizers without a tested rule.

Averaging parameters can silently go wrong for an optimizer that is not known: it may keep weights of its own, project
them, or search along the gradient of one rank. The default therefore averages the gradients of such optimizers, as
Horovod does.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch

from hvd_gossip.algorithms.adaptive_groups import AdaptiveGroups
from hvd_gossip.algorithms.allreduce import Allreduce
from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.feedback.optimizer_kinds import has_tested_rule
from hvd_gossip.algorithms.registry import algorithm
from hvd_gossip.compat.states import upgrade_counters
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.dtypes import real_rows, sent_dtype

__all__ = ["ConstantFeedback", "Fallback", "build_default", "choose_default", "method_to_continue"]


class Fallback(Allreduce):
    """Allreduce on the mixer of the default algorithm, so that it accepts the same options and needs no Horovod.

    Args:
        compression: the dtype that gradients are rounded to before and after their average, or None.
    """

    name = "allreduce_fallback"

    def __init__(self, compression: torch.dtype | None = None) -> None:
        self._compression = compression

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        values = list(map(real_rows, g))
        # Values that are too large for float16 have to become infinite, so that a GradScaler lowers its scale.
        sent = [real.to(sent_dtype(real.dtype, self._compression)) for real in values]
        mixer.allreduce_mean(sent)
        for real, mean in zip(values, sent, strict=True):
            if mean is not real:
                real.copy_(mean)
        return state


@dataclass(frozen=True)
class ConstantFeedback:
    """What a script reads from `feedback` under the fallback. It is false, because nothing is measured or scaled."""

    group_size: int
    excess_loss: float = 0.0
    gain: float = 1.0
    period: int = 1
    is_delayed: bool = False
    bits: int | None = None

    def __bool__(self) -> bool:
        return False


def choose_default(optimizer: torch.optim.Optimizer, continued: str | None = None) -> str:
    """Return the name of the method that runs if the user has named none.

    Args:
        optimizer: the local optimizer.
        continued: the method that a graph, a loaded state or earlier steps have already determined, or None.

    Example:
        >>> parameters = [torch.nn.Parameter(torch.ones(1))]
        >>> choose_default(torch.optim.Adam(parameters)), choose_default(torch.optim.LBFGS(parameters))
        ('adaptive_groups', 'allreduce_fallback')
    """
    if continued:
        return continued
    return AdaptiveGroups.name if has_tested_rule(optimizer) else Fallback.name


def method_to_continue(state: Mapping[str, Any]) -> str | None:
    """Return the method with which the default continues a saved state, or None if the optimizer decides."""
    # D-PSGD was the default of the releases that saved no name.
    method = state.get("method", DPSGD.name)
    if not state or method == Allreduce.name:
        return None
    if method == Fallback.name:
        # Frameworks save and load a state before the first step, and the script may still set `normalizes_gradients`.
        return method if upgrade_counters(state).get("step_count") else None
    # The replicas of all other methods differ, so they go on gossiping.
    return DPSGD.name if method == DPSGD.name else AdaptiveGroups.name


def build_default(name: str, compression: torch.dtype | None) -> Algorithm:
    """Build the method that `choose_default` has returned."""
    return Fallback(compression) if name == Fallback.name else algorithm(name)
