"""Attributes and checkpoint entries that scripts could read in earlier releases, and that the mean has no use for."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from hvd_gossip.algorithms.allreduce import Fallback, MeanGradients
from hvd_gossip.algorithms.feedback.loop import initial_state
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.torch.engine.parameters import OptimizerParameters

__all__ = ["ReleasedAttributes", "released_entries"]


class ReleasedAttributes:
    """Builds nothing until a script asks for it."""

    _parameters: OptimizerParameters
    _flat: FlatParameters | None = None
    _method: MeanGradients
    takes_own_mean = True
    exchanges_gradients = True
    needs_gradient_first = True
    may_delay = False
    pending = SimpleNamespace(count=0)

    @property
    def is_fallback(self) -> bool:
        """Whether gossip averages gradients, because it has no tested rule for the optimizer."""
        return isinstance(self._method, Fallback)

    @property
    def flat(self) -> FlatParameters:
        """The trained parameters, which reading this attribute moves into flat buffers."""
        tensors = self._parameters.tensors
        if self._flat is None or self._flat.is_superseded or not self._flat.has_room_for(tensors):
            self._flat = FlatParameters(tensors, keeps_aliases=True)
        return self._flat

    @property
    def buffers(self) -> Buffers:
        """Those buffers."""
        with self.flat as buffers:
            return buffers


def released_entries(world: World, may_gossip: bool) -> dict[str, Any]:
    """Return the entries of a state before the first step of gossip."""
    entries: dict[str, Any] = {"algorithm": None}
    if may_gossip and world.size > 1:
        entries["feedback"] = initial_state(world.size)
    return entries
